"""``AgentJobs`` with an agent and a gateway whose answers a test sets."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from controlplane.base.clock import ManualClock
from controlplane.controllers.backups.agents import AgentJobs
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1.backup_pb2 import (
    SavedVolume,
    SaveResult,
    SaveVolumes,
    VolumeJob,
    VolumeJobsResponse,
    VolumeJobStatus,
)


class SavingNode:
    """One backup. The gateway stores a snapshot, named like the run, whenever it starts a run."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.started: list[str] = []
        self.gateway_progress = ""
        self._running: list[str] = []
        self._relay_id: str | None = None
        self.jobs = AgentJobs(self, SimpleNamespace(ask=self._ask_gateway), lambda: "c1", self.clock, lambda _: None)
        self.job = self.jobs.start("plain", VolumeJob(id="1", save=SaveVolumes(handles=["v"])))

    async def ask(self, _node, _method, request, *, timeout_s):
        listed = request.jobs if self._relay_id is not None else ()
        return VolumeJobsResponse(jobs=[VolumeJobStatus(id=job.id, relay_id=self._relay_id) for job in listed])

    async def _ask_gateway(self, _node, jobs):
        self.started += [job.id for job in jobs if job.id not in self._running]
        self._running = [job.id for job in jobs]
        saved = {job.id: SaveResult(volumes=[SavedVolume(snapshot=job.id)]) for job in jobs}
        return [VolumeJobStatus(id=key, progress=self.gateway_progress, saved=one) for key, one in saved.items()]

    async def answer(self, *relay_ids: str | None) -> None:
        """Answer a request with each id. With None, the answer lacks the job."""
        node = Node()
        node.metadata.name = "plain"
        for self._relay_id in relay_ids:
            await self.jobs.exchange(node, [])


async def test_a_backup_gets_a_new_run_in_the_gateway_after_its_agent_has_restarted() -> None:
    """The old run would count the old snapshots, and wait for blobs that the new restic never sends."""
    node = SavingNode()
    await node.answer("first", "second", "third", "third")
    assert len(set(node.started)) == 2
    assert not node.job.status.done
    assert node.jobs.abandoned == {node.started[0]}


async def test_a_node_cannot_restart_a_backup_without_limit_and_no_snapshot_is_forgotten() -> None:
    node = SavingNode()
    await node.answer(*["relay", ""] * 10)
    assert len(node.started) == 3
    assert "has restarted" in node.job.status.error
    assert {*node.jobs.abandoned, node.job.status.saved.volumes[0].snapshot} == set(node.started)


async def test_a_node_cannot_reset_its_run_by_omitting_the_job() -> None:
    node = SavingNode()
    await node.answer(*["relay", None] * 3)
    assert len(node.started) == 1


async def test_the_progress_of_the_gateway_keeps_a_waiting_job_alive() -> None:
    node = SavingNode()
    for count in range(40):
        node.gateway_progress = f"read {count} files"
        node.clock.advance(20)
        await node.answer("relay")
        node.jobs.enforce_deadlines()
    assert not node.job.status.error


def test_a_job_fails_if_its_agent_does_not_answer() -> None:
    node = SavingNode()
    node.clock.advance(30)
    node.jobs.enforce_deadlines()
    assert (node.job.status.done, node.job.status.error) == (True, "the agent of node plain does not answer")


@pytest.mark.parametrize(("seconds", "progress", "why"), [(600, "", "no progress"), (48 * 3_600, "1", "not done")])
async def test_a_job_that_stalls_or_never_ends_fails(seconds: int, progress: str, why: str) -> None:
    node = SavingNode()
    await node.answer("relay")
    node.clock.advance(seconds)
    node.gateway_progress = progress
    await node.answer("relay")
    node.jobs.enforce_deadlines()
    assert node.job.status.done
    assert node.job.status.error.startswith(why)
