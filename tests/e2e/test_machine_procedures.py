"""Two procedures of the manual work on machines: the recovery from a lost majority, and a new certificate authority."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.machines import PATIENCE_S, Machines, machines_on
from tests.e2e.support import REPOSITORY, wait_until
from tests.manual.pages import CODE

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.hosts, pytest.mark.timeout(900)]

REPLICAS = ("m1", "m2", "m3")
#: A pod that calls the API with its service account again and again, and prints the exit code of each call.
_CLIENT = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: client}
spec:
  selector: {matchLabels: {app: client}}
  template:
    metadata: {labels: {app: client}}
    spec:
      terminationGracePeriodSeconds: 1
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [m4, NODE]}]}]
      containers:
      - name: main
        image: host
        command:
        - sh
        - -c
        - |
          account=/var/run/secrets/kubernetes.io/serviceaccount
          while sleep 1; do
            curl -fs -m 3 -o /dev/null --noproxy '*' --cacert $account/ca.crt \\
              -H "Authorization: Bearer $(cat $account/token)" https://$KUBERNETES_SERVICE_HOST/api
            echo $?
          done
"""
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


def attempt(machines: Machines, name: str, line: str) -> subprocess.CompletedProcess[str]:
    return machines.ask(name, *machines.as_own_host(name, line))


def run(machines: Machines, name: str, line: str) -> str:
    done = attempt(machines, name, line)
    assert done.returncode == 0, f"{name}# {line}\n{done.stderr}"
    return done.stdout


def data_of(machines: Machines, name: str) -> Path:
    """Return the folder that the machine sees as /var/lib/quarterdeck."""
    return machines.folder / f"{name}-lib" / "quarterdeck"


def join_replica(machines: Machines, name: str, command: str) -> None:
    machines.type_line(name, command)
    machines.wait_said(name, "the replica votes")


def start_replicas(machines: Machines) -> str:
    """Create a cluster of three machines. Return the command that adds a machine without a replica."""
    machines.type_line("m1", "qd server")
    as_replica, as_node = (" ".join(["qd", *words]) for words in machines.join_commands("m1"))
    for name in REPLICAS[1:]:
        join_replica(machines, name, as_replica)
    return as_node


def wait_ready(machines: Machines, name: str, nodes: set[str]) -> None:
    """Wait until the cluster has exactly these nodes, and all are Ready."""

    def readiness() -> dict[str, bool]:
        status = attempt(machines, name, "qd status -o json").stdout
        return {node["name"]: node["ready"] for node in json.loads(status)["nodes"]} if status else {}

    wait_until(lambda: readiness() == dict.fromkeys(nodes, True), PATIENCE_S)


def start_client(machines: Machines, node: str) -> None:
    """Run the client pod on this node or on m4."""
    (machines.folder / "client.yaml").write_text(_CLIENT.replace("NODE", node))
    run(machines, "m1", "qd apply -f client.yaml")
    wait_client_served(machines, "m1")


def wait_client_served(machines: Machines, name: str) -> None:
    """Wait until the API serves three more calls of the client pod in a row."""

    def exit_codes() -> list[str]:
        return attempt(machines, name, "qd logs deployment/client").stdout.split()

    before = len(exit_codes())
    wait_until(lambda: exit_codes()[before:][-3:] == ["0"] * 3, PATIENCE_S)


def start_database_on_m3(machines: Machines) -> None:
    (machines.folder / "db.yaml").write_text(_DATABASE)
    for name in ("m1", "m2"):
        run(machines, "m1", f"qd cordon {name}")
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


def commands_of(page: str, heading: str) -> list[tuple[str, str]]:
    """Return the machine and the command of each line in the first code block after a heading."""
    text = (REPOSITORY / "docs/operating" / page).read_text().partition(f"## {heading}\n")[2]
    lines = (re.sub(r"\s{2,}# .*", "", line) for line in CODE.findall(text)[0].splitlines()[1:-1])
    return [(name, command) for name, _, command in (line.partition("# ") for line in lines)]


@pytest.mark.needs("restic", "restic")
def test_one_of_three_machines_rebuilds_the_cluster_and_two_new_machines_join(machines: Machines) -> None:
    start_replicas(machines)
    start_client(machines, "m3")
    start_database_on_m3(machines)
    run(machines, "m1", "qd backup enable /media/backups")
    run(machines, "m1", "qd backup now")
    run(machines, "m1", "qd certs issue user alice --kubeconfig alice.yaml")
    write(machines, "alice.yaml", "m2", "before")
    assert written(machines, "alice.yaml", "m1") == {"before"}  # only the writes that m1 has applied must survive
    for name in ("m2", "m3"):
        machines.ask(name, "ip", "link", "set", "eth0", "down")
        machines.die(name)
    assert attempt(machines, "m1", "qd status").returncode != 0

    printed = ""
    for name, line in commands_of("disasters.md", "The majority is lost"):
        if line == "systemctl stop quarterdeck":
            assert machines.stop(name) == 0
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

    command = next(line for line in printed.splitlines() if "--token" in line and not line.endswith("--node"))
    for name in ("m4", "m5"):
        join_replica(machines, name, command.strip())
    wait_ready(machines, "m4", {"m1", "m4", "m5"})
    run(machines, "m1", "qd rollout status deployment/client --timeout 120s")
    wait_client_served(machines, "m1")
    wait_until(lambda: database_starts(machines) == ["m3", "m1"], PATIENCE_S)
    for line in ("qd backup now", "qd backup trial", "qd backup status --check"):
        run(machines, "m1", line)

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
    run(machines, "m1", "qd certs issue user alice --kubeconfig alice.yaml")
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

    printed = run(machines, "m3", "qd token create")
    join_replica(machines, "m5", next(line for line in printed.splitlines() if "--token" in line).strip())
    wait_ready(machines, "m5", {*everybody, "m5"})
