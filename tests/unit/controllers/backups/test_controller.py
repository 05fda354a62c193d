"""The backup controller on the real API, with the scheduler and with agents that keep their files in a dict."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from controlplane.base.errors import Code
from controlplane.client import backup_objects as stored
from controlplane.client.interface import InvalidError, UnavailableError
from controlplane.controllers.backups.backups_decide import expired, groups, workloads_of
from controlplane.controllers.backups.controller import BackupController
from controlplane.kube.backup_health import problems_of
from controlplane.kube.backups import (
    EXCLUDE,
    FAILOVER,
    FAILOVER_S,
    RESTORE,
    RESTORED,
    BackupPlan,
    BackupRequests,
    BackupSettings,
    BackupStatus,
    RestoreOrder,
    RestoreTrial,
    VolumeBackup,
    current_backup,
    handle_of,
    node_of,
    order_of,
)
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolume, Pod
from controlplane.pb.quarterdeck.v1.backup_pb2 import (
    SavedVolume,
    SaveResult,
    VolumeJob,
    VolumeJobsRequest,
    VolumeJobsResponse,
    VolumeJobStatus,
)
from tests.sim.volumes.place import Place
from tests.unit.controllers.workload_rig import Fleet, fleet

DATABASE = """
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec: {containers: [{name: main, image: host, command: [sleep], volumeMounts: [{name: data, mountPath: /data}]}]}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
"""
HOUR_MS = 3_600_000


class BackupRig:
    """A cluster with one database. ``files`` has the content of each directory, and jobs in ``failing`` fail."""

    f: Fleet

    def __init__(self) -> None:
        self.files: dict[str, str] = {}
        self.place = Place()
        self.snapshots: dict[str, str] = self.place.saved
        self.saves = 0
        self.failing: set[str] = set()
        self.fenced: dict[str, list[str]] = {}
        self.requests: list[VolumeJobsRequest] = []
        #: Changes the status of each backup, as a stolen node could.
        self.forge: Callable[[VolumeJobStatus], object] = lambda _: None
        self._results: dict[str, VolumeJobStatus] = {}

    def open_gateway(self, _settings: BackupSettings) -> Any:
        async def ask(node: Node, jobs: Sequence[VolumeJob]) -> list[VolumeJobStatus]:
            if not node.metadata.name:
                return [self._run("", job) for job in jobs]
            made = {job.id: [SavedVolume(snapshot=one) for one in self.place.made[job.id]] for job in jobs}
            return [VolumeJobStatus(id=key, saved=SaveResult(volumes=volumes)) for key, volumes in made.items()]

        return SimpleNamespace(ask=ask, close=lambda: None)

    async def ask(self, node: Node, method: str, request: Any, *, timeout_s: float) -> Any:
        if method != "RunVolumeJobs":
            return await self.f.disks.ask(node, method, request, timeout_s=timeout_s)
        await asyncio.sleep(0)
        name = node.metadata.name
        if name in self.f.silent:
            raise UnavailableError(Code.UNAVAILABLE, "the agent does not answer")
        self.fenced[name] = list(request.fenced_handles)
        self.requests.append(request)
        for job in request.jobs:
            if job.id not in self._results:
                self._results[job.id] = self._run(name, job)
        handles = [handle for handle, at in self.f.disks.there.items() if at == name]
        return VolumeJobsResponse(jobs=[self._results[job.id] for job in request.jobs], handles=handles)

    def _run(self, node: str, job: VolumeJob) -> VolumeJobStatus:
        status = VolumeJobStatus(id=job.id, done=True, error="broken" if job.WhichOneof("kind") in self.failing else "")
        status.relay_id = "relay"
        if job.HasField("save"):  # like a failing hook, a failure leaves a snapshot
            self.saves += 1
            status.over_pause_limit = "pause" in self.failing
            snapshot, handle = f"{len(self._results):08}", job.save.handles[0]
            self.snapshots[snapshot], status.saved.time_ms = self.files.get(handle, ""), self.f.clock.wall_ms()
            status.saved.volumes.append(SavedVolume(snapshot=snapshot, handle=handle))
            self.place.made[job.id].append(snapshot)
            self.forge(status)
        elif job.HasField("restore") and not status.error:
            self.files[job.restore.handle] = self.snapshots[job.restore.source.snapshot]
            self.f.disks.there[job.restore.handle] = node
        return status

    async def volume(self) -> PersistentVolume:
        return (await stored.list_local_volumes(self.f.client))[0]

    async def backups(self) -> list[VolumeBackup]:
        return await stored.list_backups(self.f.client, "p1")

    async def status(self) -> BackupStatus:
        status = await stored.read_status(self.f.client)
        assert status is not None
        return status

    async def write(self, text: str) -> None:
        self.files[handle_of(await self.volume())] = text

    async def mark(self, annotation: str) -> None:
        patch = {"metadata": {"annotations": {annotation: "true"}}}
        await self.f.client.patch(stored.CLAIMS, "data-db-0", patch, namespace="default")

    async def order(self, **fields: Any) -> PersistentVolume:
        await stored.give_order(self.f.client, await self.volume(), RestoreOrder(**fields))
        await self.f.pass_time(6)
        return await self.volume()


@asynccontextmanager
async def database(**settings: Any) -> AsyncIterator[BackupRig]:
    """A database with the content "monday", and its first backup."""
    rig = BackupRig()
    async with fleet(
        2, more=[lambda env: BackupController(env, rig, lambda: "c1", rig.open_gateway, rig.place.open)]
    ) as rig.f:
        for definition in stored.definitions():
            await rig.f.client.apply(definition)
        await rig.f.apply(DATABASE)
        await rig.f.live(1)
        await rig.write("monday")
        chosen = BackupSettings(place="/place", place_id="p1", node_key_id="k", since_ms=rig.f.clock.wall_ms())
        await stored.write_settings(rig.f.client, replace(chosen, **settings))
        await rig.f.pass_time(2)
        yield rig


async def test_a_move_takes_the_latest_files_along_and_removes_the_old_directory() -> None:
    async with database() as rig:
        await rig.write("tuesday")
        old = await rig.volume()
        await rig.f.client.patch(Node, node_of(old), {"spec": {"unschedulable": True}})
        new = await rig.order()
        assert order_of(new) is None
        assert rig.files[handle_of(new)] == "tuesday"
        assert rig.f.disks.there == {handle_of(new): node_of(new)}
        assert (await rig.f.pods())["db-0"].spec.nodeName == node_of(new) != node_of(old)


@pytest.mark.parametrize("failing", ["save", "restore"])
async def test_a_failed_restore_gives_the_volume_its_old_directory_back(failing: str) -> None:
    async with database() as rig:
        old = await rig.volume()
        rig.failing = {failing}
        new = await rig.order(backup=(await rig.backups())[0].name, node=node_of(old))
        assert new.spec == old.spec
        assert "broken" in (order_of(new, RESTORED) or RestoreOrder()).error
        assert rig.f.disks.there == {handle_of(old): node_of(old)}


async def test_after_a_restore_to_an_earlier_time_the_discarded_files_are_kept_but_are_not_current() -> None:
    async with database() as rig:
        (monday,), node = await rig.backups(), node_of(await rig.volume())
        await rig.write("vandalized")
        new = await rig.order(backup=monday.name, node=node)
        assert rig.files[handle_of(new)] == "monday"
        earlier = [one for one in await rig.backups() if one.handle != handle_of(new)]
        assert [rig.snapshots[one.snapshot] for one in earlier] == ["monday", "vandalized"]
        assert current_backup(new, earlier) == monday


@pytest.mark.parametrize("asks", [True, False])
async def test_a_volume_fails_over_only_if_its_claim_asks_and_only_after_the_agent_has_fenced_it(asks: bool) -> None:
    async with database() as rig:
        old = await rig.volume()
        if asks:
            await rig.mark(FAILOVER)
        await rig.f.pass_time(3)
        assert rig.fenced[node_of(old)] == [handle_of(old)] * asks
        rig.f.silent.add(node_of(old))
        await rig.f.pass_time(FAILOVER_S - 1)
        assert (await rig.volume()).spec == old.spec
        await rig.f.pass_time(25)
        new = await rig.volume()
        assert (node_of(new) != node_of(old), rig.files[handle_of(new)]) == (asks, "monday")
        assert rig.f.disks.there[handle_of(old)] == node_of(old)
        assert asks or f"qd backup move {node_of(old)}" in (await rig.status()).volumes.failures["default/data-db-0"]


@pytest.mark.parametrize("disabled", [True, False])
async def test_a_volume_that_gets_no_more_backups_does_not_fail_over(disabled: bool) -> None:
    async with database() as rig:
        old = await rig.volume()
        await rig.mark(FAILOVER)
        if disabled:
            await stored.write_settings(rig.f.client, BackupSettings(place="/place", place_id="p1", enabled=False))
        else:
            await rig.mark(EXCLUDE)
        rig.f.silent.add(node_of(old))
        await rig.f.pass_time(FAILOVER_S + 24)
        assert (await rig.volume()).spec == old.spec


async def test_the_snapshots_of_failed_backups_are_deleted() -> None:
    async with database(every_s=20) as rig:
        rig.failing = {"save"}
        await rig.f.pass_time(24)
        assert len(rig.snapshots) == 2
        await rig.f.pass_time(10)
        assert rig.snapshots.keys() == {one.snapshot for one in await rig.backups()}


async def test_agents_get_no_credentials_and_no_job_on_the_whole_repository() -> None:
    secrets = {"key": "the-secret", "environment": {"AWS_SECRET_ACCESS_KEY": "the-bucket"}}
    async with database(place="s3://backups/site", **secrets) as rig:
        await stored.write_status(rig.f.client, "requests", BackupRequests(trial=1))
        await rig.order(backup=(await rig.backups())[0].name)
        assert (await rig.status()).volumes_trial.request == 1
        assert not any(request.HasField("repository") for request in rig.requests)
        assert {job.WhichOneof("kind") for request in rig.requests for job in request.jobs} == {"save", "restore"}


@pytest.mark.parametrize("as_what", ["result", "draft", "remains of a failure"])
async def test_a_node_cannot_claim_or_delete_a_snapshot_that_its_job_has_not_made(as_what: str) -> None:
    def forge(status: VolumeJobStatus) -> None:
        if as_what == "draft":
            status.saved.draft = "ofothers"
        else:
            status.saved.volumes[0].snapshot = "ofothers"
            status.error = "" if as_what == "result" else "broken"

    async with database(every_s=20) as rig:
        rig.snapshots["ofothers"] = "the files of another volume"
        rig.forge = forge
        await rig.f.pass_time(35)
        assert rig.saves == 2
        assert "ofothers" in rig.snapshots
        assert "ofothers" not in {one.snapshot for one in await rig.backups()}


@pytest.mark.parametrize("wrong_ms", [-48 * HOUR_MS, 48 * HOUR_MS])
async def test_a_node_cannot_displace_or_prevent_backups_with_wrong_times(wrong_ms: int) -> None:
    def forge(status: VolumeJobStatus) -> None:
        status.saved.time_ms += wrong_ms

    async with database(every_s=10) as rig:
        rig.forge = forge
        began_ms = rig.f.clock.wall_ms()
        await rig.f.pass_time(24)
        assert rig.saves == 3
        assert [began_ms < one.time_ms <= rig.f.clock.wall_ms() for one in await rig.backups()] == [False, True, True]


async def test_the_failure_of_an_agent_of_release_0_9_asks_for_an_upgrade() -> None:
    async with database(every_s=5) as rig:
        rig.failing = {"save"}
        rig.forge = lambda status: status.ClearField("relay_id")
        await rig.f.pass_time(7)
        assert "too old; upgrade it" in (await rig.status()).volumes.failures["default/data-db-0"]


async def test_a_backup_succeeds_after_a_restart_of_the_agent_and_its_earlier_snapshot_is_deleted() -> None:
    statuses: list[VolumeJobStatus] = []

    def never_end(status: VolumeJobStatus) -> None:
        status.done = False
        statuses.append(status)

    async with database(every_s=20) as rig:
        rig.forge = never_end
        await rig.f.pass_time(22)
        rig.forge = lambda _: None
        statuses[0].relay_id = "another relay"
        await rig.f.pass_time(13)
        assert (rig.saves, len(await rig.backups())) == (3, 2)
        assert rig.snapshots.keys() == {one.snapshot for one in await rig.backups()}


async def test_old_backups_expire_and_a_claim_can_opt_out() -> None:
    async with database(every_s=10, keep_last=2, keep_hourly=0, keep_daily=0) as rig:
        await rig.f.pass_time(24)
        made = await rig.backups()
        await rig.mark(EXCLUDE)
        await rig.f.pass_time(14)
        assert len(made) == 3
        assert await rig.backups() == made[1:]
        assert rig.snapshots.keys() == {one.snapshot for one in made[1:]}


async def test_a_requested_backup_that_fails_is_reported() -> None:
    async with database() as rig:
        rig.failing = {"save", "read"}
        await stored.write_status(rig.f.client, "requests", BackupRequests(volumes=1, trial=1))
        await rig.f.pass_time(3)
        status = await rig.status()
        assert (status.volumes.request, status.volumes_trial.request) == (1, 1)
        causes = [one.cause for one in problems_of(status, rig.f.clock.wall_ms())]
        assert causes == ["backup_failed", "backup_trial_failed"]


async def test_a_trial_without_volumes_is_skipped() -> None:
    """Regression: it "passed" after it had read 0 B of 0 volumes."""
    async with database() as rig:
        for request, outcome in ((1, "passed"), (2, "skipped")):
            await stored.write_status(rig.f.client, "requests", BackupRequests(trial=request))
            await rig.f.pass_time(3)
            trial = (await rig.status()).volumes_trial
            assert (trial.request, trial.outcome, trial.passed) == (request, outcome, True)
            await rig.mark(EXCLUDE)
            await rig.f.pass_time(2)
        assert trial.result == "there is no volume to restore"


async def test_a_volume_over_its_pause_limit_is_not_paused_again_until_its_pod_changes_the_limit() -> None:
    async with database(every_s=5) as rig:
        rig.failing, rig.saves = {"save", "pause"}, 0
        await rig.f.pass_time(10)
        settings = await stored.read_settings(rig.f.client)
        await stored.write_settings(rig.f.client, replace(settings, keep_last=3))  # this begins a new term
        await rig.f.pass_time(12)
        assert rig.saves == 1
        assert "the next attempt waits until" in (await rig.status()).volumes.failures["default/data-db-0"]
        rig.failing = set()
        patch = {"metadata": {"annotations": {"backup.quarterdeck.dev/pause-limit": "5m"}}}
        await rig.f.client.patch(Pod, "db-0", patch, namespace="default")
        await rig.f.pass_time(3)
        assert (rig.saves, (await rig.status()).volumes.failures) == (2, {})


async def test_veleros_opt_out_from_the_file_copy_does_not_stop_backups() -> None:
    """In Velero, such a volume gets a snapshot instead."""
    async with database(every_s=5) as rig:
        patch = {"metadata": {"annotations": {"backup.velero.io/backup-volumes-excludes": "data"}}}
        await rig.f.client.patch(Pod, "db-0", patch, namespace="default")
        await rig.f.pass_time(7)
        assert len(await rig.backups()) == 2


async def test_a_backup_that_the_store_has_lost_comes_back_from_the_place() -> None:
    async with database() as rig:
        made = await rig.backups()
        await rig.f.client.delete(stored.VOLUME_BACKUPS, made[0].name)
        await stored.write_settings(rig.f.client, replace(await stored.read_settings(rig.f.client), keep_last=3))
        await rig.f.pass_time(2)
        assert await rig.backups() == made


async def test_an_order_that_release_0_5_has_begun_ends_in_the_directory_that_it_has_chosen() -> None:
    async with database() as rig:
        old, (backup,) = await rig.volume(), await rig.backups()
        order = RestoreOrder("1", backup.name, step="restoring", old_node=node_of(old), old_handle=handle_of(old))
        for text, spec in (("unreadable", {}), (order.encode(), {"csi": {"volumeHandle": "chosen"}})):
            patch = {"metadata": {"annotations": {RESTORE: text}}, "spec": spec}
            await rig.f.client.patch(stored.VOLUMES, old.metadata.name, patch)
        await rig.f.pass_time(3)
        new = await rig.volume()
        assert (order_of(new), handle_of(new), node_of(new)) == (None, "chosen", node_of(old))
        assert rig.files["chosen"] == "monday"


async def test_a_claim_that_is_deleted_during_a_move_leaves_no_directory() -> None:
    async with database() as rig:
        for node in ("node-0", "node-1"):
            await rig.f.client.patch(Node, node, {"spec": {"unschedulable": True}})
        assert order_of(await rig.order()) is not None
        await rig.f.apply(DATABASE, replicas=0)
        await rig.f.pass_time(1)
        await rig.f.client.delete(stored.CLAIMS, "data-db-0", namespace="default")
        await rig.f.pass_time(4)
        assert (await stored.list_local_volumes(rig.f.client), rig.f.disks.there) == ([], {})


async def test_a_restored_copy_of_the_cluster_leaves_the_place_alone() -> None:
    async with database(cluster_id="the original") as rig:
        assert not rig.snapshots
        assert "run `qd backup enable` again" in (await rig.status()).volumes.failures["backups"]


async def test_a_volume_without_an_order_cannot_change_its_directory() -> None:
    async with database() as rig:
        with pytest.raises(InvalidError, match="immutable"):
            await rig.f.client.patch(
                stored.VOLUMES, (await rig.volume()).metadata.name, {"spec": {"csi": {"volumeHandle": "x"}}}
            )


def test_volumes_that_share_a_pod_are_saved_together() -> None:
    found = groups({"data": ["db"], "alone": [], "cache": ["web"], "other": ["job"], "log": ["db", "web"]})
    assert sorted(found) == [["alone"], ["cache", "data", "log"], ["other"]]


@pytest.mark.parametrize(
    ("existing", "needed", "days_later", "kept_hours"),
    [(["v"], [], 100, [47, 71, 72]), ([], [], 29, [47, 71, 72]), ([], [], 31, []), ([], ["v-00000003"], 31, [3])],
)
def test_retention(existing: list[str], needed: list[str], days_later: int, kept_hours: list[int]) -> None:
    backups = [VolumeBackup(volume="v", snapshot=f"{hour:08}", time_ms=hour * HOUR_MS) for hour in range(73)]
    plan = BackupPlan(keep_last=1, keep_hourly=2, keep_daily=3)
    gone = expired(backups, plan, existing, needed, (72 + 24 * days_later) * HOUR_MS)
    assert [one.time_ms // HOUR_MS for one in backups if one not in gone] == kept_hours


@pytest.mark.parametrize(
    ("hours_later", "kept"), [(7 * 24 - 1, ["replaced", "tried", "newest"]), (7 * 24 + 1, ["tried", "newest"])]
)
def test_retention_keeps_replaced_files_for_a_week_and_always_the_last_tried_backup(hours_later, kept) -> None:
    marks = {
        "replaced": {"replaced_ms": 1},
        "earlier": {"tried_ms": 1},
        "tried": {"tried_ms": 1},
        "other": {},
        "newest": {},
    }
    backups = [VolumeBackup("v", snapshot=name, time_ms=at, **marks[name]) for at, name in enumerate(marks)]
    gone = expired(backups, BackupPlan(keep_last=1, keep_hourly=0, keep_daily=0), ["v"], [], hours_later * HOUR_MS)
    assert [one.snapshot for one in backups if one not in gone] == kept


def test_an_old_last_backup_stays_for_30_days_after_the_deletion_of_its_volume() -> None:
    backups = [VolumeBackup("v", orphaned_ms=100 * 24 * HOUR_MS)]
    assert [expired(backups, BackupPlan(), [], [], day * 24 * HOUR_MS) for day in (129, 131)] == [[], backups]


def test_the_replica_sets_of_a_deployment_are_one_workload() -> None:
    def pod(deployment, template):
        owner = {"kind": "ReplicaSet", "name": f"{deployment}-{template}", "controller": True}
        return Pod(metadata={"labels": {"pod-template-hash": template}, "ownerReferences": [owner]})

    assert workloads_of(pod("db", "abc")) == workloads_of(pod("db", "def")) != workloads_of(pod("web", "abc"))


def test_a_trial_becomes_overdue_without_any_report() -> None:
    passed = RestoreTrial(ended_ms=HOUR_MS, passed=True).encode()
    status = BackupStatus.of({"plan": BackupPlan().encode(), "objects-trial": passed, "volumes-trial": passed})

    def overdue(hours: int) -> int:
        return sum(one.cause == "backup_trial_overdue" for one in problems_of(status, hours * HOUR_MS))

    assert (overdue(30), overdue(40)) == (0, 2)


HOST_PATH = """
apiVersion: v1
kind: PersistentVolume
metadata: {name: host}
spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, hostPath: {path: /srv}, storageClassName: manual}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: files}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}, storageClassName: manual, volumeName: host}
"""


async def test_a_claim_on_a_host_path_is_a_failure_until_it_is_excluded() -> None:
    async with database() as rig:
        for manifest in HOST_PATH.split("---"):
            await rig.f.apply(manifest)
        await rig.f.pass_time(4)
        assert EXCLUDE in (await rig.status()).volumes.failures["default/files"]
        await rig.f.client.patch(
            stored.CLAIMS, "files", {"metadata": {"labels": {EXCLUDE: "true"}}}, namespace="default"
        )
        await rig.f.pass_time(4)
        assert (await rig.status()).volumes.failures == {}
