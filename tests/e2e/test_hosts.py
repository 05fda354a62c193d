"""Whole clusters on hosts of their own, and behind relays: the Service answers, and every link fault has an effect.
Another process that has only the undo list can heal each fault."""

from __future__ import annotations

import json
import subprocess
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from chaos.cluster.cluster import TestCluster
from chaos.cluster.local import LocalDriver
from chaos.faults import fault_named
from chaos.judge.checks.stateful import AGAIN, NEVER_TWO
from controlplane.base.rand import SeededRand
from controlplane.qd.local_cluster.cluster import LocalCluster
from tests.e2e.support import PATIENCE_S, WEB, Qd

#: Maps each fault to the parameters with which it has an effect within a second or two, even between idle replicas.
_BITES: Mapping[str, Mapping[str, Any]] = {
    "partition": {},
    "loss": {"percent": 50},
    "latency": {"delay_ms": 60, "jitter_ms": 20},
    "bandwidth": {"rate_kbit": 512},
    "slow-close": {"delay_ms": 300},
    "reset": {},
    "flapping": {"down_ms": 100, "up_ms": 100},
}


@pytest.fixture
def qd(tmp_path: Path) -> Iterator[Qd]:
    made = Qd(tmp_path)
    try:
        yield made
    finally:
        made.run("local", "down", "--destroy", "--yes")


def ip(*arguments: str) -> str:
    return subprocess.run(["ip", *arguments], check=True, capture_output=True, text=True).stdout


@asynccontextmanager
async def opened(qd: Qd) -> AsyncIterator[TestCluster]:
    async with TestCluster.open(LocalDriver(LocalCluster.open(qd.root)), say=lambda _: None) as cluster:
        await cluster.look()
        yield cluster


async def bite(cluster: TestCluster, fault: str, *, seconds: float = 1.0, **params: Any) -> Mapping[str, Any]:
    """Strike the leader's links to other replicas, wait, get the proof of the effect, and heal the fault twice."""
    seen = await cluster.look()
    assert seen.leader is not None
    made = fault_named(fault)
    assert made.missing(cluster) is None
    injection = made.plan(cluster, [seen.leader], {"others": "replicas", **params}, SeededRand(3))
    await made.inject(cluster, injection)
    try:
        if fault == "slow-close":  # this fault needs a connection that ends, so the leader is killed
            cluster.local.kill(seen.leader)
        await cluster.clock.sleep(seconds)
        proof = await made.proof(cluster, injection)
        deadline_s = cluster.clock.monotonic() + PATIENCE_S
        # The proof for flapping is complete at the first check. For the other faults, a busy machine may not have sent
        # anything over these links yet.
        while fault != "flapping" and not proof["bit"] and cluster.clock.monotonic() < deadline_s:
            await cluster.clock.sleep(seconds)
            proof = await made.proof(cluster, injection)
    finally:
        async with opened(Qd(cluster.local.root.parent)) as another:
            for undo in injection.undo:
                await made.undo(cluster, undo)
                await made.undo(another, undo)
    cluster.local.start(seen.leader)
    assert await cluster.replicas.until_caught_up(PATIENCE_S, lambda: None)
    return proof


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.hosts
@pytest.mark.long
async def test_on_hosts_of_their_own_pods_serve_and_every_fault_of_links_bites(qd: Qd) -> None:
    up = qd.ok("local", "up", "--hosts", "netns", "--nodes", "2", "--port-base", "15250", "--apply", str(WEB))
    assert "service web answers: 1/1" in up.stderr
    assert "already running" in qd.ok("local", "up", "--hosts", "netns", "--nodes", "2", "--port-base", "15250").stderr
    async with opened(qd) as cluster:
        for fault, params in _BITES.items():
            proof = await bite(cluster, fault, **params)
            assert proof["bit"] is True, f"{fault}: {proof}"
        assert cluster.local.hosts.faults() == set()
        # The clients' links can be cut too.
        proof = await bite(cluster, "partition", others="clients", seconds=0.3)
        assert proof["packets_dropped"] > 0
    # A reboot removes the namespaces but not the records. The next start must work nevertheless.
    ip("netns", "delete", "qd56-switch")
    qd.ok("local", "down")
    assert "qd56-" not in ip("netns")
    assert not qd.processes()


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.long
async def test_behind_relays_every_fault_of_links_but_lost_packets_bites(qd: Qd) -> None:
    up = qd.ok("local", "up", "--hosts", "links", "--nodes", "2", "--port-base", "15500", "--apply", str(WEB))
    assert "service web answers: 1/1" in up.stderr
    async with opened(qd) as cluster:
        assert "cannot drop single packets" in str(fault_named("loss").missing(cluster))
        for fault, params in _BITES.items():
            if fault != "loss":
                proof = await bite(cluster, fault, **params)
                assert proof["bit"] is True, f"{fault}: {proof}"
        # The agents also connect through the relay. An agent that reaches no replica ends its session.
        made = fault_named("partition")
        injection = made.plan(cluster, ["node-1"], {"others": "replicas"}, SeededRand(3))
        assert injection.excused == ("node-1",)
        await made.inject(cluster, injection)
        await cluster.clock.sleep(1.0)
        proof = await made.proof(cluster, injection)
        await made.undo(cluster, injection.undo[0])
        assert proof["held_bytes"] > 0
    # A StatefulSet pod that keeps running on an isolated node must not start on another node. The test checks only
    # this, because the duration depends on the machine.
    ran = qd.run("chaos", "run", "stateful-cut-off", "--seed", "1")
    (folder,) = (qd.root / "chaos").glob("*-stateful-cut-off")
    rules = {found["rule"]: found for found in json.loads((folder / "report.json").read_text())["findings"]}
    assert [rules[rule]["verdict"] for rule in (NEVER_TWO, AGAIN)] == ["PASS"] * 2, ran.stdout + ran.stderr
    qd.ok("local", "down")
    assert not qd.processes()
