"""Chaos on a cluster that is only reachable by its endpoints, through an agent. The test uses the user's commands, and
the agent's own healing after the runner has gone."""

from __future__ import annotations

import asyncio
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from chaos.cluster.cluster import TestCluster
from chaos.cluster.remote import RemoteCluster
from chaos.faults import fault_named, missing
from controlplane.base import identity
from controlplane.base.rand import SeededRand
from controlplane.local.cluster import LocalCluster
from controlplane.transport.tls import Reloader
from tests.e2e.support import PATIENCE_S, QD, SLACK, WEB, Qd, wait_until

ADDRESS = "127.0.0.1:15990"


@pytest.fixture
def qd(tmp_path: Path) -> Iterator[Qd]:
    made = Qd(tmp_path)
    try:
        made.ok("local", "up", "--nodes", "2", "--port-base", "15450", "--apply", str(WEB))
        with agent(made):
            yield made
    finally:
        made.run("local", "down", "--destroy")


class agent:  # noqa: N801 - it is used like a function
    """The chaos agent of this machine, which may strike every process of the cluster."""

    def __init__(self, qd: Qd, address: str = ADDRESS) -> None:
        cluster = LocalCluster.open(qd.root)
        files = cluster.pki.ensure(identity.node("chaos-agent"), ["127.0.0.1"])
        start = [str(QD), "--folder", str(qd.root), "local", "start"]
        processes = {
            r.name: {
                "kind": "replica", "endpoint": r.client, "pid-file": str(qd.root / "run" / f"{r.name}.json"),
                "start": [*start, r.name], "data-dir": str(cluster.replica_dir(r.name)),
                "failpoints-file": str(qd.root / "run" / f"{r.name}.failpoints"),
            }
            for r in cluster.spec.replicas
        } | {
            n.name: {
                "kind": "node", "pid-file": str(qd.root / "run" / f"{n.name}.json"), "start": [*start, n.name],
                "state-dir": str(cluster.node_dir(n.name)),
            }
            for n in cluster.spec.nodes
        }  # fmt: skip
        raw = {"version": 1, "machine": "here", "state-dir": str(qd.folder / "agent"), "processes": processes}
        config = qd.folder / "agent.yaml"
        config.write_text(yaml.safe_dump(raw))
        self._log = (qd.folder / "agent.log").open("wb")
        self._argv = [
            str(QD), "chaos", "agent", "--config", str(config), "--listen", address, "--tls-ca", str(files.ca),
            "--tls-cert", str(files.cert), "--tls-key", str(files.key),
        ]  # fmt: skip

    def __enter__(self) -> None:
        self._child = subprocess.Popen(self._argv, stdout=self._log, stderr=self._log)
        log = Path(self._log.name)
        wait_until(lambda: "chaos agent up" in log.read_text() or self._child.poll() is not None, 60)
        assert self._child.poll() is None, log.read_text()

    def __exit__(self, *_: object) -> None:
        self._child.terminate()
        self._child.wait(30)
        self._log.close()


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
    planned = qd.ok(*whole, "dry-run", "leader-isolated", "--agents", ADDRESS)
    assert re.search("impossible: .*agents cannot change links", planned.stdout), planned.stdout
    ran = qd.run(*whole, "run", "leader-isolated", "--agents", ADDRESS)
    assert ran.returncode == 4, f"{ran.stdout}\n{ran.stderr}"
    assert "INCONCLUSIVE" in ran.stdout
