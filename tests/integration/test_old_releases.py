"""Real processes of the release before the last are refused, and a stopped cluster of that release opens whole.

``test_rolling_upgrade`` mixes the last release with this source tree. ``tests/e2e/test_old_machines.py`` covers joins
and ``qd upgrade``.
"""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

import pytest

from chaos import releases
from chaos.cluster.observe import processes_of_pods
from controlplane.base.errors import ConfigError
from controlplane.base.processes.process import version
from controlplane.base.releases import PREVIOUS, RELEASES, WAY_FORWARD
from controlplane.client import GrpcClient
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import plan
from controlplane.qd.procedures.bring_up import bring_up, shape_of
from tests.integration.rolling_upgrade_support import Fleet, running
from tools.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

OLD = RELEASES[-2]
POD = {
    "apiVersion": "v1",
    "kind": "Pod",
    "metadata": {"name": "sleeper"},
    "spec": {
        "tolerations": [{"operator": "Exists"}],
        "containers": [{"name": "main", "image": "host", "command": ["sleep", "600"]}],
    },
}


def start(cluster: LocalCluster, name: str, source: Path | None) -> None:
    """Kill a process, and start it with the code of ``source``, or of this source tree. Its log begins anew."""
    cluster.kill(name)
    cluster.processes.log_path(name).unlink(missing_ok=True)
    cluster.sources = {name: source} if source else {}
    cluster.start(name)


async def logged(cluster: LocalCluster, name: str, text: str = WAY_FORWARD) -> None:
    await until(f"{name} logs {text!r}", lambda: text in cluster.processes.log_path(name).read_text(), timeout_s=60)


async def test_old_processes_are_refused_until_the_whole_cluster_is_stopped(tmp_path: Path) -> None:
    old = await asyncio.to_thread(releases.source_of, OLD.number, tmp_path / "old")
    async with running(tmp_path, old, nodes=1) as fleet, GrpcClient(fleet.clients[:2]) as client:
        cluster = fleet.cluster
        await client.apply(POD)
        pods = await until("the pod runs", lambda: processes_of_pods(cluster))
        await fleet.lead("r1")

        cluster.kill("r3")
        with pytest.raises(ConfigError, match=rf"r1 runs {OLD.number}.*commit {PREVIOUS.commit[:8]}"):
            await bring_up(cluster.root, **shape_of(cluster.spec))
        assert "r3" not in cluster.running()

        start(cluster, "r3", None)
        start(cluster, "node-1", None)
        await client.apply({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "later"}})
        for name in ("r1", "node-1"):
            await logged(cluster, name)
        assert (await client.get(Node, "node-1")).status.nodeInfo.kubeletVersion.endswith(OLD.code_id)

        async def refuses_both() -> bool:
            status = (await fleet.statuses()).get("r3")
            return status is not None and sum(WAY_FORWARD in one.unreached for one in status.members) == 2

        await until("r3 tells why it has no links", refuses_both)
        statuses = await fleet.statuses()
        assert (statuses["r3"].leader, statuses["r3"].revision < statuses["r1"].revision) == ("", True)

        for name in cluster.names:
            cluster.kill(name)
        for name in cluster.names:
            start(cluster, name, old if name == "node-1" else None)
        await logged(cluster, "node-1")

        start(cluster, "node-1", None)
        await fleet.ready("node-1")
        assert (await client.get(Node, "node-1")).status.nodeInfo.kubeletVersion == f"v{version()}"
        assert (await client.get(Pod, "sleeper", namespace="default")).status.phase == "Running"
        assert processes_of_pods(cluster) == pods
        assert (await fleet.agreed()).revision > statuses["r1"].revision


@pytest.mark.long
@pytest.mark.needs("etcd", "etcd-server")
async def test_on_etcd_a_replica_starts_only_beside_the_last_release_and_lets_no_older_one_lead(tmp_path: Path) -> None:
    old = await asyncio.to_thread(releases.source_of, OLD.number, tmp_path / "old")
    previous = await asyncio.to_thread(releases.source_of, PREVIOUS.number, tmp_path / "previous")
    cluster = LocalCluster.create(tmp_path / ".quarterdeck", plan(replicas=3, nodes=0, port_base=23_300, store="etcd"))
    fleet = Fleet(cluster)
    try:
        for member in cluster.spec.store:
            cluster.start(member.name)
        start(cluster, "r1", old)
        await fleet.ready("r1")
        start(cluster, "r2", None)
        await asyncio.to_thread(cluster.processes.wait_gone, "r2", timeout_s=60)
        assert WAY_FORWARD in cluster.processes.log_tail("r2", 1)
        assert [one.name for one in (await fleet.statuses())["r1"].members] == ["r1"]

        for name, source in (("r1", previous), ("r2", None)):
            start(cluster, name, source)
            await fleet.ready(name)
        await fleet.stop("r1")
        start(cluster, "r3", old)
        await fleet.ready("r3")

        async def reports_it() -> bool:
            return "release_too_old" in [one.cause for one in (await fleet.statuses())["r2"].findings]

        await until("r2 reports the old replica", reports_it)
        cluster.kill("r2", signal.SIGSTOP)
        await until("r3 leads", lambda: _leads(fleet, "r3"))
        cluster.kill("r2", signal.SIGCONT)
        await logged(cluster, "r2", "event=old_leader_deposed")
        await until("r2 leads again", lambda: _leads(fleet, "r2"))
    finally:
        await asyncio.to_thread(cluster.down)


async def _leads(fleet: Fleet, name: str) -> bool:
    status = (await fleet.statuses()).get(name)
    return status is not None and status.leader == name
