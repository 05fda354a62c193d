"""Two procedures of the manual work on machines: the recovery from a lost majority, and a new certificate authority."""

from __future__ import annotations

import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.machine_procedures_support import (
    REPLICAS,
    attempt,
    commands_of,
    data_of,
    join_replica,
    run,
    start_client,
    start_replicas,
    wait_client_served,
    wait_ready,
)
from tests.e2e.machines import PATIENCE_S, Machines, machines_on
from tests.e2e.support import wait_until

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.hosts, pytest.mark.timeout(900)]

#: A pod that adds a line with its node to its volume at each start.
_DATABASE = """
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: main
        image: host
        command: [sh, -c, 'echo $NODE >> /data/starts; cat /data/starts; exec sleep 1000000']
        env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
"""
#: curl's exit code if it does not trust the server's certificate.
_UNTRUSTED = "60"


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    with machines_on(tmp_path, (*REPLICAS, "m4", "m5"), network=463) as made:
        yield made


def start_database_on_m3(machines: Machines) -> None:
    (machines.folder / "db.yaml").write_text(_DATABASE)
    for name in ("m1", "m2"):
        run(machines, "m1", f"qd cordon {name}")
    run(machines, "m1", "qd apply -f examples/privileged/default.yaml")
    run(machines, "m1", "qd apply -f db.yaml")
    wait_until(lambda: database_starts(machines) == ["m3"], PATIENCE_S)
    run(machines, "m1", "qd uncordon m1")


def database_starts(machines: Machines) -> list[str]:
    return attempt(machines, "m1", "qd logs db-0").stdout.split()


def kubectl(machines: Machines, kubeconfig: str, server: str, words: str) -> subprocess.CompletedProcess[str]:
    """Run kubectl on m5 against the replica of one machine."""
    flags = f"--kubeconfig {kubeconfig} --server https://{machines.hosts.address(server)}:7410"
    return attempt(machines, "m5", f"kubectl {flags} --cache-dir cache --request-timeout 20s {words}")


def write(machines: Machines, kubeconfig: str, server: str, name: str) -> None:
    done = kubectl(machines, kubeconfig, server, f"create configmap {name}")
    assert done.returncode == 0, done.stderr


def written(machines: Machines, kubeconfig: str, server: str) -> set[str]:
    done = kubectl(machines, kubeconfig, server, "get configmaps -o name")
    return {line.removeprefix("configmap/") for line in done.stdout.split()} - {"kube-root-ca.crt"}


@pytest.mark.needs("restic", "restic")
def test_one_of_three_machines_rebuilds_the_cluster_and_two_new_machines_join(machines: Machines) -> None:
    start_replicas(machines)
    start_client(machines, "m3")
    start_database_on_m3(machines)
    run(machines, "m1", "qd backup enable /media/backups")
    run(machines, "m1", "qd backup now")
    run(machines, "m1", "qd certs issue user alice --role cluster-admin --kubeconfig alice.yaml")
    write(machines, "alice.yaml", "m2", "before")
    assert written(machines, "alice.yaml", "m1") == {"before"}  # only the writes that m1 has applied must survive
    for name in ("m2", "m3"):
        machines.ask(name, "ip", "link", "set", "eth0", "down")
        machines.die(name)
    assert attempt(machines, "m1", "qd status").returncode != 0

    printed = ""
    for name, line in commands_of("disasters.md", "The majority is lost"):
        if line == "systemctl stop quarterdeck":
            assert machines.stop(name, signal.SIGTERM) == 0
        elif line == "systemctl start quarterdeck":
            machines.type_line(name, "qd server")
            machines.wait_said(name, "runs: a replica and a node")
            write(machines, "alice.yaml", name, "alone")
        elif line.startswith("qd recover") and "--yes" not in line:
            assert "Nothing was changed" in attempt(machines, name, line).stdout
        elif line == "qd get nodes":
            wait_until(lambda: run(machines, "m1", "qd get nodes").count("NotReady") == 2, PATIENCE_S)
        elif line.startswith("qd backup move"):
            run(machines, name, f"{line} --yes")
        else:
            printed = run(machines, name, line)
    assert any(data_of(machines, "m1").rglob("before-recovery-*"))

    join_replica(machines, "m4", printed.strip())
    join_replica(machines, "m5", run(machines, "m1", line).strip())  # the page's last line, once for each machine
    wait_ready(machines, "m4", {"m1", "m4", "m5"})
    run(machines, "m1", "qd rollout status deployment/client --timeout 120s")
    wait_client_served(machines, "m1")
    wait_until(lambda: database_starts(machines) == ["m3", "m1"], PATIENCE_S)
    for line in ("qd backup now", "qd backup trial"):
        run(machines, "m1", line)
    checked = attempt(machines, "m1", "qd backup status --check")
    (problem,) = (line for line in checked.stdout.splitlines() if line.startswith("! "))
    assert (checked.returncode, "is on the own disk of" in problem) == (1, True)  # the test machines share one disk

    # The new machines are a majority, and have all objects.
    machines.die("m1")
    wait_until(lambda: written(machines, "alice.yaml", "m5") == {"before", "alone"}, PATIENCE_S)
    write(machines, "alice.yaml", "m4", "after")
    machines.type_line("m1", "qd server")
    machines.wait_said("m1", "runs: a replica and a node")
    assert written(machines, "alice.yaml", "m1") == {"before", "alone", "after"}


def test_a_running_cluster_replaces_its_authority_and_refuses_the_old_administrator(machines: Machines) -> None:
    everybody = (*REPLICAS, "m4")

    def copy(files: tuple[str, ...], to: tuple[str, ...]) -> None:
        for name in to:
            for file in files:
                shutil.copy(data_of(machines, "m1") / "pki" / file, data_of(machines, name) / "pki" / file)

    def old_administrator(server: str) -> subprocess.CompletedProcess[str]:
        """Call with the old certificate, but trust the current authorities, so that only the server can refuse."""
        authorities = data_of(machines, "m1") / "pki/ca.crt"
        return kubectl(machines, "old.yaml", server, f"--certificate-authority {authorities} get --raw /api/v1/nodes")

    def check_cluster(expected: set[str]) -> None:
        for name in REPLICAS:
            wait_until(lambda name=name: old_administrator(name).returncode != 0, PATIENCE_S)  # type: ignore[misc]
            assert "x509" not in old_administrator(name).stderr  # kubectl has accepted the server
            assert written(machines, str(data_of(machines, name) / "kubeconfig"), name) == expected
        wait_client_served(machines, "m3")
        wait_ready(machines, "m2", set(everybody))

    machines.type_line("m4", start_replicas(machines))
    wait_ready(machines, "m1", set(everybody))
    start_client(machines, "m4")
    shutil.copy(data_of(machines, "m1") / "kubeconfig", machines.folder / "old.yaml")
    run(machines, "m1", "qd certs issue user alice --role cluster-admin --kubeconfig alice.yaml")
    run(machines, "m1", "qd certs issue user bob")
    run(machines, "m1", "qd certs revoke bob")
    copy(("ca.crt.crl",), REPLICAS[1:])
    write(machines, "alice.yaml", "m1", "before")

    run(machines, "m1", "qd certs init --force")
    copy(("ca.crt.crl", "ca.crt"), everybody[1:])
    copy(("ca.key",), REPLICAS[1:])
    write(machines, "alice.yaml", "m2", "step-1")

    run(machines, "m1", "qd certs issue user alice --kubeconfig alice-new.yaml")
    both = (data_of(machines, "m1") / "pki/ca.crt").read_text()
    in_pod = "exec deployment/client -- cat /var/run/secrets/kubernetes.io/serviceaccount/ca.crt"
    wait_until(lambda: kubectl(machines, "alice.yaml", "m1", in_pod).stdout == both, PATIENCE_S)
    write(machines, "alice-new.yaml", "m3", "step-2")

    for name in REPLICAS:
        run(machines, name, f"qd certs renew admin {name}")
    run(machines, "m1", f"qd certs issue node m4 --address {machines.hosts.address('m4')}")
    copy(("nodes/m4.key", "nodes/m4.crt"), ("m4",))
    write(machines, "alice-new.yaml", "m3", "step-3")
    assert old_administrator("m2").returncode == 0

    run(machines, "m1", "qd certs retire")
    copy(("ca.crt.crl", "ca.crt"), everybody[1:])
    write(machines, "alice-new.yaml", "m1", "step-4")
    check_cluster({"before", "step-1", "step-2", "step-3", "step-4"})
    assert _UNTRUSTED not in run(machines, "m1", "qd logs deployment/client").split()
    for name in everybody:
        assert "is being restarted" not in machines.wait_said(name, " runs: ")

    run(machines, "m1", "qd certs revoke alice")  # this must reach the certificate in the new kubeconfig
    wait_until(lambda: not written(machines, "alice-new.yaml", "m1"), PATIENCE_S)
    copy(("ca.crt.crl",), REPLICAS[1:])

    for name in ("m2", "m4"):
        assert machines.stop(name) == 0
        machines.type_line(name, "qd server")
        machines.wait_said(name, " runs: ")
    run(machines, "m2", "qd rollout status deployment/client --timeout 120s")
    write(machines, str(data_of(machines, "m2") / "kubeconfig"), "m2", "restarted")
    check_cluster({"before", "step-1", "step-2", "step-3", "step-4", "restarted"})

    printed = run(machines, "m3", "qd token create --replica")
    join_replica(machines, "m5", next(line for line in printed.splitlines() if "--token" in line).strip())
    wait_ready(machines, "m5", {*everybody, "m5"})
