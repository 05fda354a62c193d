"""Stolen, cloned and reinstalled machines, with the commands of the manual."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event
from urllib.request import ProxyHandler, build_opener

import pytest

from controlplane.base.security.identity import MEMBER_PREFIX
from controlplane.base.security.revocations import Revocations
from tests.e2e.machine_procedures_support import (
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
from tests.e2e.machines import PATIENCE_S, machines_on
from tests.e2e.support import wait_until

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.hosts, pytest.mark.timeout(1200)]

#: The manual promises that all ports refuse a certificate this long after its revocation.
_REVOKED_WITHIN_S = 5
_WEB = """
{apiVersion: v1, kind: Pod, metadata: {name: web, labels: {app: web}}, spec: {nodeName: m4, containers: [
  {name: main, image: host, command: [python3, -m, http.server, "8080"], readinessProbe: {tcpSocket: {port: 8080}}}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: web},
 spec: {type: NodePort, selector: {app: web}, ports: [{port: 8080, nodePort: 30080}]}}
"""


@pytest.fixture
def machines(tmp_path):
    with machines_on(tmp_path, ("m1", "m2", "m3", "m4", "m5"), network=474) as made:
        yield made


def certificate_of(machines, name, path):
    """Return a context that keeps this certificate, whatever happens to the files."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.load_cert_chain(*(data_of(machines, name) / "pki" / f"{path}.{kind}" for kind in ("crt", "key")))
    return context


def connect(machines, context, names):
    addresses = [
        (machines.hosts.address(name), port)
        for name in names
        for port in ((7413, 7414) if name == "m4" else (7409, 7410, 7411, 7413, 7414))
    ]
    return [context.wrap_socket(socket.create_connection(address, 30)) for address in addresses]


def answers(connection):
    try:
        connection.sendall(b"HEAD /version HTTP/1.1\r\nHost: x\r\n\r\n")
        return connection.recv(65_536).startswith(b"HTTP/")
    except ssl.SSLError, ConnectionError:
        return False


def accepted(machines, context, names):
    """Return the verdicts of all ports of these machines."""
    verdicts = set()
    for connection in connect(machines, context, names):
        with connection:
            verdicts.add(answers(connection))
    return verdicts


@contextmanager
def no_request_fails(machines):
    done, url = Event(), f"http://{machines.hosts.address('m1')}:30080/"

    def ask():
        count = 0
        while not done.wait(0.2):
            build_opener(ProxyHandler({})).open(url, timeout=10).close()
            count += 1
        return count

    wait_until(lambda: attempt(machines, "m5", f"curl -fsm 2 --noproxy '*' {url}").returncode == 0, PATIENCE_S)
    with ThreadPoolExecutor(1) as pool:
        asking = pool.submit(ask)
        try:
            yield
        finally:
            done.set()
    print(f"REMARK: {asking.result()} requests to the application, and none failed")  # noqa: T201


def test_the_commands_for_a_stolen_machine_end_its_access_while_the_application_serves(machines):
    machines.type_line("m4", start_replicas(machines))
    wait_ready(machines, "m1", {"m1", "m2", "m3", "m4"})
    (machines.folder / "web.yaml").write_text(_WEB)
    run(machines, "m1", "qd apply -f examples/privileged/default.yaml")
    run(machines, "m1", "qd apply -f web.yaml")
    start_client(machines, "m4")
    survivors = ("m1", "m2", "m4")
    member, node, admin = (certificate_of(machines, "m3", path) for path in ("members/m3", "nodes/m3", "admin"))
    (data_of(machines, "m2") / "pki/ca.key").unlink()  # the owner may keep the key elsewhere
    with no_request_fails(machines):
        connections = connect(machines, member, survivors)
        assert all(map(answers, connections))
        run(machines, "m2", "qd certs revoke m3")
        time.sleep(2)  # the command has waited for three of the five seconds
        for connection in connections:
            with connection:
                assert not answers(connection)
        assert [accepted(machines, one, survivors) for one in (member, node, admin)] == [{False}, {False}, {True}]
        assert "no majority" in attempt(machines, "m1", "qd certs revoke m2").stderr
        assert "nothing was changed" in attempt(machines, "m1", "qd certs rotate").stderr
        machines.pull_plug("m3")
        for name, line in commands_of("disasters.md", "A machine is stolen"):
            if "rotate" in line:
                os.kill(machines.command_pid("m4"), signal.SIGSTOP)
                assert "m4: it has not confirmed" in attempt(machines, name, f"{line} --timeout 2").stderr
                os.kill(machines.command_pid("m4"), signal.SIGCONT)
            if "backup move" not in line:
                patient = "rotate --pod-wait 30 --timeout 60"  # or the resumed run would keep the short timeout
                run(machines, name, line.replace("NAME", "client").replace("rotate", patient))
        assert accepted(machines, admin, survivors) == {False}
        assert accepted(machines, certificate_of(machines, "m2", "admin"), survivors) == {True}
        run(machines, "m1", "qd rollout status deployment/client --timeout 120s")
        wait_client_served(machines, "m2")
    assert not (data_of(machines, "m2") / "pki/ca.key").exists()
    join_replica(machines, "m5", run(machines, "m1", "qd token create --replica").strip() + " --name m3")
    wait_ready(machines, "m5", {"m1", "m2", "m3", "m4"})


def test_no_restore_brings_back_a_revoked_user_or_a_replaced_authority(machines):
    machines.type_line("m1", "qd server")
    machines.join_commands("m1")
    old_admin = certificate_of(machines, "m1", "admin")
    run(machines, "m1", "qd snapshot save before.qdsnap")
    run(machines, "m1", "qd certs rotate --pod-wait 0")
    run(machines, "m1", "qd certs issue user bob --role view")
    bob, admin = (certificate_of(machines, "m1", path) for path in ("users/bob", "admin"))
    run(machines, "m1", "qd certs renew bob")
    run(machines, "m1", "qd certs revoke bob")
    run(machines, "m1", "qd certs revoke admin")
    run(machines, "m1", "qd snapshot restore before.qdsnap --yes")
    run(machines, "m1", "qd certs issue user bob --role view")
    new_bob = certificate_of(machines, "m1", "users/bob")
    keys = data_of(machines, "m1") / "backups/cluster-keys.json"
    wait_until(lambda: 'admin\\"' in keys.read_text(), PATIENCE_S)
    for name in ("m1", "m2"):
        if name == "m2":
            machines.pull_plug("m1")
            machines.type_line("m2", f"qd server --restore before.qdsnap --cluster-keys {keys}")
            assert "revoked names: 2" in machines.wait_said("m2", " --node")
            wait_until(lambda: "m2" in run(machines, "m2", "qd get nodes"), PATIENCE_S)
        verdicts = [accepted(machines, one, [name]) for one in (old_admin, admin, bob, new_bob)]
        assert verdicts == [{False}, {False}, {False}, {True}]


def clone(machines, source):
    shutil.rmtree(data_of(machines, "m5"), ignore_errors=True)
    data_of(machines, "m5").parent.mkdir(exist_ok=True)
    machines.ask("m5", "cp", "-a", str(data_of(machines, source)), str(data_of(machines, "m5")))
    shutil.rmtree(data_of(machines, "m5") / "run")  # test machines share their process ids
    machines.type_line("m5", f"qd server --address {machines.hosts.address('m5')}")


def assert_refused_as_copy(machines, name):
    code, said = machines.wait_ended(name)
    assert (code, "another machine runs as" in said) == (4, True), said


def test_two_machines_never_run_under_one_name(machines):
    machines.type_line("m4", start_replicas(machines))
    everybody = {"m1", "m2", "m3", "m4"}
    for name in ("m3", "m4"):
        wait_ready(machines, "m1", everybody)
        clone(machines, name)
        assert_refused_as_copy(machines, "m5")
        machines.stop(name)
        machines.type_line("m5", "qd server")
        assert_refused_as_copy(machines, "m5")
        run(machines, "m5", "qd uninstall --yes")

        clone(machines, name)  # the original is off, so this is a move
        wait_until(lambda: machines.hosts.address("m5") in run(machines, "m1", "qd get nodes -o wide"), PATIENCE_S)
        machines.type_line(name, "qd server")
        assert_refused_as_copy(machines, name)
        machines.stop("m5")
        shutil.rmtree(data_of(machines, name))
        data_of(machines, "m5").rename(data_of(machines, name))
        machines.type_line(name, f"qd server --address {machines.hosts.address(name)}")
    wait_ready(machines, "m1", everybody)

    old = certificate_of(machines, "m3", "members/m3")
    machines.pull_plug("m3")
    shutil.rmtree(data_of(machines, "m3"))
    machines.link_up("m3")
    join_replica(machines, "m3", run(machines, "m1", "qd token create --replica").strip())
    revoked_ms = Revocations.load(data_of(machines, "m3") / "pki/ca.crt.revoked").generations[f"{MEMBER_PREFIX}m3"]
    time.sleep(max(0, revoked_ms / 1000 + _REVOKED_WITHIN_S - time.time()))  # a join can be quicker than that
    assert accepted(machines, old, ["m1"]) == {False}

    machines.stop("m4")
    run(machines, "m1", "qd delete node m4")
    machines.type_line("m4", "qd server")
    machines.wait_said("m4", "this machine was revoked")
    run(machines, "m4", run(machines, "m1", "qd token create --node").strip())
    wait_ready(machines, "m3", everybody)
