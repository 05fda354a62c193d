"""``qd upgrade`` and ``qd join`` refuse machines of the release before the last, and change nothing."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos import releases
from controlplane.base.releases import PREVIOUS, RELEASES
from tests.e2e.machines import PATIENCE_S, Machines, machines_on
from tests.e2e.support import REPOSITORY, wait_until

pytestmark = [pytest.mark.long, pytest.mark.hosts, pytest.mark.timeout(900)]

OLD = RELEASES[-2].number
ADVICE = f"commit {PREVIOUS.commit[:8]}"


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    with machines_on(tmp_path, ("m1", "m2", "m3"), network=331) as made:
        yield made


def install(machines: Machines, name: str, release: str) -> None:
    machines.install(name, releases.source_of(release, machines.folder / release))


def refusal_of_join(machines: Machines, name: str, words: list[str]) -> str:
    machines.type(name, *words)
    code, said = machines.wait_ended(name)
    assert (code != 0, (machines.folder / name / "pki").exists()) == (True, False), said
    return " ".join(said.split())


def members_and_nodes(machines: Machines) -> tuple[list[str], list[str]]:
    status = json.loads(machines.qd("m1", "status", "-o", "json"))
    nodes = json.loads(machines.qd("m1", "get", "nodes", "-o", "json"))["items"]
    return [one["name"] for one in status["replicas"]], [one["metadata"]["name"] for one in nodes]


def test_an_old_cluster_takes_no_new_machine_and_is_upgraded_only_through_the_last_release(machines: Machines) -> None:
    install(machines, "m1", OLD)
    machines.found("m1")
    for words in machines.join_commands("m1"):
        assert ADVICE in refusal_of_join(machines, "m2", words)
    install(machines, "m2", OLD)
    machines.type("m2", *machines.join_commands("m1")[1])
    wait_until(lambda: members_and_nodes(machines) == (["m1"], ["m1", "m2"]), PATIENCE_S)

    for too_old in ("m1", "m2"):
        machines.install("m1", REPOSITORY)
        before = machines.pids("m1"), sorted((machines.folder / "m1").glob("before-upgrade-*"))
        done = machines.ask("m1", *machines.command("m1"), "upgrade")
        said = " ".join(done.stderr.split())
        assert (done.returncode, f"{too_old} runs {OLD}" in said, ADVICE in said) == (1, True, True), said
        assert (machines.pids("m1"), sorted((machines.folder / "m1").glob("before-upgrade-*"))) == before
        for name in dict.fromkeys(("m1", too_old)):
            install(machines, name, PREVIOUS.number)
        machines.qd(too_old, "upgrade")

    machines.type("m3", *machines.join_commands("m1")[1])  # this source tree beside the last release
    wait_until(lambda: "m3" in members_and_nodes(machines)[1], PATIENCE_S)
    machines.install("m1", REPOSITORY)
    machines.qd("m1", "upgrade")


def test_a_new_cluster_takes_no_old_machine_but_a_node_of_the_last_release(machines: Machines) -> None:
    machines.found("m1")
    as_replica, as_node = machines.join_commands("m1")
    install(machines, "m2", OLD)
    assert "Install the cluster's release" in refusal_of_join(machines, "m2", as_replica)
    machines.type("m2", *as_node)
    log = machines.folder / "m2" / "log" / "agent.log"
    wait_until(lambda: log.exists() and ADVICE in log.read_text(), PATIENCE_S)
    install(machines, "m3", PREVIOUS.number)
    machines.type("m3", *as_node)
    wait_until(lambda: members_and_nodes(machines) == (["m1"], ["m1", "m3"]), PATIENCE_S)
