"""Chaos on a cluster that is only reachable by its endpoints, through an agent. The test uses the user's commands, and
the agent's own healing after the runner has gone."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.cluster.cluster import TestCluster
from chaos.cluster.remote import RemoteCluster
from chaos.faults import fault_named, missing
from controlplane.base.rand import SeededRand
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.transport.tls import Reloader
from tests.e2e.chaos_agent_support import agent
from tests.e2e.support import PATIENCE_S, SLACK, WEB, Qd

ADDRESS = "127.0.0.1:15990"


@pytest.fixture
def qd(tmp_path: Path) -> Iterator[Qd]:
    made = Qd(tmp_path)
    try:
        made.ok("local", "up", "--nodes", "2", "--port-base", "15450", "--apply", str(WEB))
        with agent(made, ADDRESS):
            yield made
    finally:
        made.run("local", "down", "--destroy")


async def _write(cluster: TestCluster) -> None:
    """Keep writing, so that there is always unsynced data."""
    while True:
        await cluster.patiently(lambda: cluster.kv.put(b"/test", b"kept"))


@pytest.mark.long
@pytest.mark.timeout(480)
async def test_faults_are_orders_and_whoever_orders_may_vanish(qd: Qd) -> None:
    local = LocalCluster.open(qd.root)
    credentials = Reloader(local.pki.admin)
    remote = RemoteCluster(qd.folder / "remote", [ADDRESS], credentials)
    try:
        assert remote.spec.endpoints == local.spec.endpoints
        async with TestCluster.open(remote, say=lambda _: None) as cluster:
            for name, params in (
                ("pause", {}),
                ("cpu-throttle", {"percent": 3}),
                ("disk-error", {}),
                ("tear", {}),
                ("flip", {}),
                ("rolling-restart", {}),
                ("memory-pressure", {"mib": 64}),
            ):
                fault = fault_named(name)
                if missing(cluster, fault) is not None:
                    continue  # there are no control groups, which the agent reports
                seen = await cluster.look()
                assert seen.leader is not None
                injection = fault.plan(cluster, [seen.leader], params, SeededRand(5))
                writing = asyncio.create_task(_write(cluster))
                await fault.inject(cluster, injection)
                await cluster.clock.sleep(1.0)
                writing.cancel()
                await asyncio.gather(writing, return_exceptions=True)
                proof = await fault.proof(cluster, injection)
                for undo in injection.undo:
                    await fault.undo(cluster, undo)
                assert proof.get("bit", True) is True, f"{name}: {proof}"
                assert await cluster.replicas.until_caught_up(PATIENCE_S, lambda: None), f"not whole after {name}"
            assert "cannot change links" in str(missing(cluster, fault_named("partition")))
            assert "command in its configuration" in str(missing(cluster, fault_named("clock-step")))
    finally:
        remote.close()
    whole = (
        "--endpoints", ",".join(local.spec.endpoints), "--ca", str(local.pki.admin.ca), "--cert",
        str(local.pki.admin.cert), "--key", str(local.pki.admin.key), "chaos",
    )  # fmt: skip
    ran = qd.run(*whole, "run", "leader-kill", *SLACK, "--agents", ADDRESS, "--seed", "1")
    assert ran.returncode == 0, f"{ran.stdout}\n{ran.stderr}"
    assert "PASS" in ran.stdout
    # If agents do not support a fault, the commands say so beforehand, and the experiment does not pass.
    listed = qd.ok(*whole, "list", "--faults", "--agents", ADDRESS)
    assert "agents cannot change links" in listed.stdout
    planned = qd.run(*whole, "run", "--dry-run", "leader-isolated", "--agents", ADDRESS)
    assert planned.returncode == 4, planned.stderr
    assert re.search("impossible: .*agents cannot change links", planned.stdout), planned.stdout
    ran = qd.run(*whole, "run", "leader-isolated", "--agents", ADDRESS)
    assert ran.returncode == 4, f"{ran.stdout}\n{ran.stderr}"
    assert "INCONCLUSIVE" in ran.stdout
