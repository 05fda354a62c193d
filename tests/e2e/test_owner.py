"""Repeated set-up lines, and machines that are expelled and return, on test machines."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys

import pytest

from tests.e2e.machine_procedures_support import attempt, data_of, join_replica, run, start_replicas, wait_ready
from tests.e2e.machines import PATIENCE_S, machines_on, release
from tests.e2e.support import REPOSITORY, wait_until
from tests.unit.local.support import script

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.hosts, pytest.mark.timeout(900)]

#: A pod that adds a line to a file in its volume at each start.
_WRITER = """
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: NODE},
 spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
---
{apiVersion: apps/v1, kind: Deployment, metadata: {name: NODE}, spec: {selector: {matchLabels: {app: NODE}}, template: {
 metadata: {labels: {app: NODE}}, spec: {nodeSelector: {kubernetes.io/hostname: NODE}, terminationGracePeriodSeconds: 1,
 volumes: [{name: data, persistentVolumeClaim: {claimName: NODE}}],
 containers: [{name: main, image: host, command: [sh, -c, "echo started >> /data/starts; exec sleep 4321"],
               volumeMounts: [{name: data, mountPath: /data}]}]}}}}
"""


@pytest.fixture
def machines(tmp_path):
    with machines_on(tmp_path, ("m1", "m2", "m3", "m4"), network=475) as made:
        yield made


def starts_on(machines, name):
    return sum(len(one.read_text().split()) for one in data_of(machines, name).glob("node/volumes/*/starts"))


def start_writer(machines, name):
    (machines.folder / "writer.yaml").write_text(_WRITER.replace("NODE", name))
    run(machines, "m1", "qd apply -f examples/privileged/default.yaml")
    run(machines, "m1", "qd apply -f writer.yaml")
    wait_until(lambda: starts_on(machines, name) == 1, PATIENCE_S)


def writers():
    return subprocess.run(["pgrep", "-fx", "sleep 4321"], capture_output=True, text=True, check=False).stdout.split()


def ansible_host(machines, name, **variables):
    """Ansible's modules run on the test machine, with its own /etc, and with a systemctl that starts `qd server`."""
    own = machines.folder / f"{name}-host"
    for part in ("etc/systemd/system", "bin", "run/systemd/system"):
        (own / part).mkdir(parents=True)
    script(own / "bin/systemctl", f'[ "$1" != enable ] || setsid -f qd server </dev/null >>{own}/journal 2>&1')
    subprocess.run(["cp", "-an", "/etc", own], check=False)  # some versions report the existing folder as a failure
    mounts = f"mount --bind {own}/etc /etc && mount --bind {own}/run /run"
    inner = f'{mounts} && PATH={own}/bin:$PATH exec {sys.executable} "$MODULE"'
    command = [*machines.hosts.enter(name), *machines.as_own_host(name, shlex.join(["sh", "-c", inner]))]
    return {"ansible_python_interpreter": script(own / "python", f"MODULE=$1 exec {shlex.join(command)}"), **variables}


def play(machines, hosts):
    """Run the playbook, and return the hosts that it has changed."""
    group = {"hosts": hosts, "vars": {"ansible_connection": "local", "qd_program": "qd"}}
    (inventory := machines.folder / "inventory.json").write_text(json.dumps({"quarterdeck": group}))
    scratch = str(machines.folder / "ansible")
    done = subprocess.run(
        ["ansible-playbook", "-i", inventory, REPOSITORY / "deploy/playbook.yml"], capture_output=True, text=True,
        stdin=subprocess.DEVNULL, check=False, cwd=machines.folder,
        env={**os.environ, "LC_ALL": "C.UTF-8", "ANSIBLE_HOME": scratch, "ANSIBLE_REMOTE_TEMP": scratch},
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    return re.findall(r"^(m\d) .* changed=[1-9]", done.stdout, re.MULTILINE)


@pytest.mark.needs("ansible-playbook", "ansible-core")
def test_the_playbook_changes_nothing_in_a_second_run_and_applies_new_settings_without_ending_pods(machines):
    hosts = {name: ansible_host(machines, name) for name in ("m1", "m2")}
    hosts["m3"] = ansible_host(machines, "m3", qd_role="node")
    assert play(machines, hosts) == ["m1", "m2", "m3"]
    for name in ("m2", "m3"):
        start_writer(machines, name)
    before = writers()
    assert play(machines, hosts) == []
    for name in ("m2", "m3"):
        hosts[name]["qd_settings"] = {"node-arg": ["--label=rack=a"]}
    assert play(machines, hosts) == ["m2", "m3"]
    assert run(machines, "m1", "qd get nodes -l rack=a -o name").split() == ["node/m2", "node/m3"]
    assert "No such option" in attempt(machines, "m2", "qd server --node-arg=--lable=rack=b").stderr
    assert "unchanged" in attempt(machines, "m2", "qd server --node-arg=--label=rack=a").stderr
    assert (writers(), len(before)) == (before, 2)


def test_expelled_machines_stop_their_pods_and_return_with_their_volumes(machines):
    machines.type_line("m4", first_line := start_replicas(machines))
    wait_ready(machines, "m1", everybody := {"m1", "m2", "m3", "m4"})
    for name in ("m3", "m4"):
        start_writer(machines, name)
    machines.link_down("m4")
    assert "the claim default/m4" in attempt(machines, "m1", "qd delete node m4").stderr
    assert len(writers()) == 2
    machines.link_up("m4")
    machines.wait_said("m4", "the claim default/m4")
    assert len(writers()) == 1
    assert "revoked after this token was made" in attempt(machines, "m4", first_line).stderr
    run(machines, "m4", run(machines, "m1", "qd token create --node").strip())
    wait_until(lambda: starts_on(machines, "m4") == 2, PATIENCE_S)

    machines.link_down("m3")
    assert "the claim default/m3" in attempt(machines, "m1", "qd certs rotate --force --timeout 30 --pod-wait 0").stderr
    machines.link_up("m3")
    code, said = machines.wait_ended("m3")
    assert (code, "has missed `qd certs rotate`" in said, len(writers())) == (4, True, 1)
    machines.type_line("m3", run(machines, "m1", "qd token create --replica").strip())
    wait_until(lambda: starts_on(machines, "m3") == 2, PATIENCE_S)
    wait_ready(machines, "m3", everybody)


def test_restores_name_the_returning_bindings_and_revive_no_token(machines):
    machines.type_line("m1", "qd server")
    unused, _ = machines.join_commands("m1")
    join_replica(machines, "m2", line := run(machines, "m1", "qd token create --replica").strip())
    start_writer(machines, "m2")
    assert "CA's key" in attempt(machines, "m2", "qd certs issue user bob --role edit -n default").stderr
    assert "Did you mean bob?" in attempt(machines, "m1", "qd certs revoke bobb").stderr
    assert "this deletes the volume" in attempt(machines, "m1", "qd delete pvc m2 --dry-run").stderr
    run(machines, "m1", "qd snapshot save old.qdsnap")
    run(machines, "m1", "qd delete rolebinding quarterdeck:user:bob")
    run(machines, "m1", f"qd token revoke {line.split()[-1]}")
    binding = "RoleBinding default/quarterdeck:user:bob: ClusterRole edit for User bob"
    said = attempt(machines, "m1", "qd snapshot restore old.qdsnap --yes").stderr
    assert re.findall("brings back the (.*)", said) == [binding]
    assert "was revoked" in attempt(machines, "m4", line).stderr

    machines.pull_plug("m1")
    keys = data_of(machines, "m1") / "backups/cluster-keys.json"
    machines.type_line("m3", restore := f"qd server --restore old.qdsnap --cluster-keys {keys} --keep-node m2")
    assert binding in machines.wait_said("m3", " --node")
    run(machines, "m3", restore)
    assert unused[-1][:6] not in run(machines, "m3", "qd token list"), "it may have been used after the snapshot"
    assert "@m3 restored the state" in run(machines, "m3", "qd timeline")
    assert "was revoked" in attempt(machines, "m4", line.replace(*map(machines.hosts.address, ("m1", "m3")))).stderr
    line = run(machines, "m3", "qd token create --replica").strip()
    assert "add --rejoin" in attempt(machines, "m2", line).stderr
    machines.stop("m2")
    machines.type_line("m2", f"{line} --rejoin")
    wait_until(lambda: starts_on(machines, "m2") == 2, PATIENCE_S)


@pytest.mark.needs("etcd", "etcd-server")
def test_a_machine_on_etcd_can_be_upgraded(machines, tmp_path):
    """Regression: the upgrade ended at its snapshot, which only etcd can make."""
    machines.install("m1", release(tmp_path / "old"))
    machines.type_line("m1", f"qd server --store {machines.start_etcd()}")
    machines.join_commands("m1")
    wait_ready(machines, "m1", {"m1"})
    machines.install("m1", release(tmp_path / "new"))
    assert "every machine is upgraded" in run(machines, "m1", "qd upgrade")
