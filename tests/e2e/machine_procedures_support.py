"""Types the lines of the manual on test machines."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path

from tests.e2e.machines import PATIENCE_S, Machines
from tests.e2e.support import REPOSITORY, wait_until
from tests.manual.pages import CODE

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
    _, as_node = machines.join_commands("m1")
    for name in REPLICAS[1:]:
        join_replica(machines, name, " ".join(["qd", *machines.replica_command("m1")]))
    return " ".join(["qd", *as_node])


def wait_ready(machines: Machines, name: str, nodes: set[str]) -> None:
    """Wait until the cluster has exactly these nodes, and all are Ready."""

    def readiness() -> dict[str, bool]:
        status = attempt(machines, name, "qd status -o json").stdout
        return {node["name"]: node["ready"] for node in json.loads(status)["nodes"]} if status else {}

    wait_until(lambda: readiness() == dict.fromkeys(nodes, True), PATIENCE_S)


def start_client(machines: Machines, node: str) -> None:
    """Run the client pod on this node or on m4."""
    (machines.folder / "client.yaml").write_text(_CLIENT.replace("NODE", node))
    run(machines, "m1", "qd apply -f examples/privileged/default.yaml")
    run(machines, "m1", "qd apply -f client.yaml")
    wait_client_served(machines, "m1")


def wait_client_served(machines: Machines, name: str) -> None:
    """Wait until the API serves three more calls of the client pod in a row."""

    def exit_codes() -> list[str]:
        return attempt(machines, name, "qd logs deployment/client").stdout.split()

    before = len(exit_codes())
    wait_until(lambda: exit_codes()[before:][-3:] == ["0"] * 3, PATIENCE_S)


def commands_of(page: str, heading: str) -> list[tuple[str, str]]:
    """Return the machine and the command of each line in the first code block after a heading."""
    text = (REPOSITORY / "docs/operating" / page).read_text().partition(f"## {heading}\n")[2]
    lines = (re.sub(r"\s{2,}# .*", "", line) for line in CODE.findall(text)[0].splitlines()[1:-1])
    return [(name, command) for name, _, command in (line.partition("# ") for line in lines)]
