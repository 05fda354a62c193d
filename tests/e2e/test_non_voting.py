"""Machines whose replicas serve the API, but do not vote."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.machines import PATIENCE_S, Machines, machines_on
from tests.e2e.support import wait_until

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.hosts, pytest.mark.timeout(900)]

KUBECTL = ("kubectl", "--kubeconfig", "alice.yaml", "--cache-dir", "cache", "--request-timeout", "10s")


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    with machines_on(tmp_path, ("m1", "m2", "m3", "client"), network=457) as made:
        yield made


def replicas_seen(machines: Machines) -> set[str]:
    """Return the ids of the replicas that answer three connections. An empty id stands for a failed request."""
    pages = (machines.ask("client", *KUBECTL, "get", "--raw", "/metrics").stdout for _ in range(3))
    lines = (next((line for line in page.splitlines() if line.startswith("etcd_server_id")), "") for page in pages)
    return set(lines)


def test_the_api_address_spreads_clients_over_non_voting_replicas_and_writes_do_not_need_them(
    machines: Machines,
) -> None:
    machines.type("m1", "server", "--no-node")
    for name in ("m2", "m3"):
        machines.type(name, *machines.replica_command("m1"), "--no-node", "--non-voting")
        machines.wait_said(name, "does not vote")
    members = json.loads(machines.qd("m2", "member", "list", "-o", "json"))
    assert [member["role"] for member in members] == ["leader", "learner", "learner"]
    assert "is a learner" not in machines.qd("m3", "status")

    machines.qd("m2", "address", "api", machines.hosts.address("m1") + "00")
    machines.qd("m2", "certs", "issue", "user", "alice", "--group", "system:masters", "--kubeconfig", "alice.yaml")
    wait_until(lambda: len(replicas_seen(machines) - {""}) == 3, PATIENCE_S)
    for name in "abc":
        assert machines.ask("client", *KUBECTL, "create", "configmap", name).returncode == 0

    machines.die("m2")
    machines.die("m3")
    wait_until(lambda: "" not in replicas_seen(machines), PATIENCE_S)
    assert machines.ask("client", *KUBECTL, "create", "configmap", "d").returncode == 0
