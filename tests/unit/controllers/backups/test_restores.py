"""An order gives a volume another directory only when no write can be lost by that."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from controlplane.controllers.backups.restores import VolumeRestores
from controlplane.kube.backups import RESTORE, RESTORED, OrderCause, RestoreOrder, handle_of, order_of
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from tests.unit.controllers.backups.support import TermRig

pytestmark = pytest.mark.quick

ORDER = RestoreOrder(
    "1", "v-last", node="other", old_node="home", old_handle="present", new_handle="v.copy-1", group={"v": "v-last"}
)


class OrderRig(TermRig):
    async def begin(self, **changes: Any) -> None:
        self.add_backup("last")
        await self.sync()
        self.annotate(RESTORE, replace(ORDER, **changes))
        self.restores = VolumeRestores(self.term)
        await self.restores.advance()

    async def end_job(self, error: str = "") -> None:
        (job,) = self.agents.jobs.values()
        job.status.done = True
        job.status.error = error
        await self.restores.advance()

    def add_pod(self, node: str) -> None:
        volume = {"volumeSource": {"persistentVolumeClaim": {"claimName": "v"}}}
        metadata = {"namespace": "default", "name": "db", "uid": "1"}
        self.inventory.users.append(Pod(metadata=metadata, spec={"nodeName": node, "volumes": [volume]}))

    async def begin_failover(self) -> None:
        self.set_ready("home", "Unknown")
        self.client.get.return_value = self.inventory.nodes["home"]
        self.add_pod("other")
        await self.begin(step="restoring", lost=True, cause=OrderCause.FAILOVER, failed_ms=self.clock.wall_ms())


@pytest.mark.parametrize("ready", ["True", "Unknown"])
async def test_a_move_waits_until_the_pod_has_stopped_even_on_a_silent_node(ready: str) -> None:
    rig = OrderRig()
    rig.set_ready("home", ready)
    rig.add_pod("home")
    await rig.begin(step="stopping")
    assert (order_of(rig.volume).step, rig.agents.jobs) == ("stopping", {})
    assert rig.client.delete.call_args.kwargs["grace_period_s"] is None


@pytest.mark.parametrize("step", ["saving", "restoring"])
async def test_the_volume_keeps_its_directory_if_a_job_fails(step: str) -> None:
    rig = OrderRig()
    await rig.begin(step=step)
    await rig.end_job("broken")
    assert handle_of(rig.volume) == "present"
    assert "broken" in order_of(rig.volume, RESTORED).error


@pytest.mark.parametrize(
    ("ready", "handles", "chosen"),
    [("True", {"v.copy-1"}, "v.copy-1"), ("Unknown", {"v.copy-1"}, "present"), ("True", set(), "present")],
)
async def test_a_volume_gets_its_copy_only_if_a_ready_node_still_has_it(
    ready: str, handles: set[str], chosen: str
) -> None:
    rig = OrderRig()
    await rig.begin(step="restoring")
    rig.set_ready("other", ready)
    rig.agents.handles["other"] = handles
    await rig.end_job()
    assert handle_of(rig.volume) == chosen


@pytest.mark.parametrize("sign", ["", "ready", "answer", "ready in the store, but not in the cache"])
async def test_a_fail_over_is_cancelled_by_any_sign_that_the_node_has_returned(sign: str) -> None:
    rig = OrderRig()
    await rig.begin_failover()
    if sign == "ready":
        rig.set_ready("home", "True")
    elif sign == "answer":
        rig.agents.handles["home"] = {"present"}
    elif sign:
        rig.client.get.return_value = Node()
    await rig.end_job()
    await rig.restores.advance()
    assert handle_of(rig.volume) == ("present" if sign else "v.copy-1")


async def test_a_move_from_a_lost_node_is_cancelled_if_the_node_returns_with_the_directory() -> None:
    rig = OrderRig()
    await rig.begin(step="restoring", lost=True, cause=OrderCause.LOST_NODE)
    rig.agents.handles["home"] = {"present"}
    await rig.end_job()
    assert handle_of(rig.volume) == "present"
