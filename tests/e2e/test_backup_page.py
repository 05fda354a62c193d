"""Every command in the code blocks of docs/backup.md works as it is written, on the machine in its prompt."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.machines import PATIENCE_S, Machines, machines_on
from tests.e2e.support import REPOSITORY, wait_until
from tests.tidy.test_docs import CODE

OLD, NEW = ("m1", "m2"), ("n1", "n2")
_OBJECTS = """
apiVersion: v1
kind: ConfigMap
metadata: {name: settings}
data: {greeting: ahoy}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: sleepers}
spec:
  replicas: 2
  selector: {matchLabels: {app: sleepers}}
  template:
    metadata: {labels: {app: sleepers}}
    spec: {containers: [{name: main, image: host, command: [sleep, "1000000"]}]}
"""


def commands() -> list[tuple[str, str]]:
    """The machine and the command of each line in the page's code blocks."""
    blocks = CODE.findall((REPOSITORY / "docs" / "backup.md").read_text())
    lines = (re.sub(r"\s{2,}# .*", "", line) for block in blocks for line in block.splitlines()[1:-1])
    return [(name, command) for name, _, command in (line.partition("# ") for line in lines)]


def test_every_command_names_its_machine() -> None:
    assert {name for name, _ in commands()} == {"m2", *NEW}


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    with machines_on(tmp_path, (*OLD, *NEW), network=450) as made:
        yield made


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.hosts
@pytest.mark.timeout(900)
def test_the_commands_restore_everything_on_new_machines(machines: Machines) -> None:
    def run(name: str, line: str) -> str:
        done = machines.ask(name, *machines.as_own_host(name, line))
        assert done.returncode in ((0, 1) if line.startswith("qd diff") else (0,)), done.stderr
        return done.stdout

    def join(name: str, first: str) -> None:
        machines.type_line(name, " ".join(["qd", *machines.join_commands(first)[0]]))
        machines.wait_said(name, "the replica votes")

    machines.type_line("m1", "qd server")
    join("m2", "m1")
    (machines.folder / "objects.yaml").write_text(_OBJECTS)
    run("m1", "qd apply -f objects.yaml")
    run("m1", "qd rollout status deployment/sleepers --timeout 100s")
    run("m1", "qd certs issue user alice --kubeconfig alice.yaml")
    for name in OLD:  # nobody has asked for these snapshots
        backups = machines.folder / f"{name}-lib" / "quarterdeck" / "backups"
        wait_until(lambda backups=backups: any(backups.glob("*/snapshots/*.json")), PATIENCE_S)  # type: ignore[misc]

    for name, line in commands():
        if line.startswith("qd server"):
            for old in OLD:
                machines.die(old)
            machines.type_line(name, line)
            machines.wait_said(name, "restored the cluster")
            machines.join_commands(name)
        elif line == "qd join ADDRESS --token TOKEN":
            join(name, "n1")
        else:
            run(name, line)

    as_alice = f"kubectl --kubeconfig alice.yaml --cache-dir cache --server https://{machines.hosts.address('n2')}:7410"
    assert run("n2", f"{as_alice} get configmap settings -o jsonpath={{.data.greeting}}") == "ahoy"
    pods = machines.folder.glob
    wait_until(lambda: len(list(pods("n?-lib/quarterdeck/node/pods/*/.agent/containers/*.json"))) == 2, PATIENCE_S)
    assert machines.stop("n1") == 0
    machines.type_line("n1", "qd server")
    machines.wait_said("n1", "runs: a replica and a node")
