"""The Job controller. It runs pods until enough of them have succeeded; ``job_decide`` and ``job_count_decide`` make
the decisions.

The queue contains keys of Jobs, and keys of pods in the form ``pod|NAMESPACE/NAME``. The latter are pods that still
have the tracking finalizer although their Job is gone. This controller must remove that finalizer, because nothing else
does.

A Job keeps its succeeded pods, so a reconcile that examined them all would get slower with each completion. Once they
are counted, only the latest one matters, because it resets the back-off after failures.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Sequence
from typing import Any, Final

from controlplane.api.rules.batch import CONTROLLER, CONTROLLER_UID, default_job
from controlplane.api.rules.job_status import INDEXED, condition_of
from controlplane.base.event_loop.cooperative import run_cooperatively
from controlplane.client.interface import ConflictError, NotFoundError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.gathering import delay_for_size_s, keeps_spec
from controlplane.controllers.indexes import BY_CONTROLLER
from controlplane.controllers.ownership import controller_of, is_a
from controlplane.controllers.workload_objects import WorkloadObjects, may_find_adopter
from controlplane.controllers.workloads.job_count_decide import (
    COUNTED_PER_STEP,
    FINALIZER,
    count,
    settle,
    to_count,
    uncounted,
)
from controlplane.controllers.workloads.job_decide import JobStep, decide, ended_s, expires_in_s, is_finished, new_pod
from controlplane.controllers.workloads.pod_control import PodControl, random_suffix
from controlplane.controllers.workloads.replicaset_decide import is_active
from controlplane.kube.encoding.presence import same
from controlplane.kube.kinds import info_of
from controlplane.kube.labels import compile_selector
from controlplane.kube.objects import pod_is_finished, pod_is_ready, queue_key, split_key
from controlplane.pb.k8s.batch_v1_pb2 import Job, JobStatus
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["JobController"]

log = logging.getLogger("quarterdeck.job")

_STRAY: Final = "pod|"
#: Delay before a reconcile, so that pods of one Job that change together are handled together. It
#: grows with the number of pods.
_GATHER_S: Final = 0.02
_GATHER_S_PER_POD: Final = 0.0002
#: The index of pods by the uid of their Job, without those that are settled.
_UNSETTLED: Final = "unsettled"


def _is_settled(pod: Pod, job_uid: str) -> bool:
    """Whether the pod has succeeded, is counted, and has the label by which its Job selects it."""
    is_counted = pod.status.phase == "Succeeded" and FINALIZER not in pod.metadata.finalizers
    return is_counted and pod.metadata.labels.get(CONTROLLER_UID) == job_uid


def _job_of_unsettled(pod: Pod) -> Iterable[str]:
    owner = controller_of(pod.metadata)
    return (owner.uid,) if owner is not None and is_a(owner, Job) and not _is_settled(pod, owner.uid) else ()


class JobController(Controller):
    name = "job"
    workers = 8

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._jobs = WorkloadObjects(env, Job, default_job)
        self._pods = env.caches.of(Pod)
        self._nodes = env.caches.of(Node)
        self._control = PodControl(env)
        self._sizes: dict[str, int] = {}
        #: The uid of a Job → its settled pod that has ended last.
        self._last_settled: dict[str, Pod] = {}
        self._pods.add_index(_UNSETTLED, _job_of_unsettled)
        self._jobs.cache.on_change(self._job_changed)
        self._pods.on_change(self._pod_changed)

    def keys(self) -> Iterable[str]:
        return filter(None, self.search_keys())

    def search_keys(self) -> Iterable[str | None]:
        yield from self._jobs.all_keys()
        for pod in self._pods.list():
            yield self._stray_key(pod) or None

    def on_lead(self) -> None:
        self._control.expectations.clear()

    # -- event handlers ----------------------------------------------------------------------------------------------

    def _job_changed(self, old: Unstructured | None, new: Unstructured | None) -> None:
        if new is not None:
            key = queue_key(new)
            self.enqueue(key, delay_for_size_s(self._sizes.get(key, 0)) if keeps_spec(old, new) else 0.0)
        elif old is not None:
            self._control.expectations.forget(queue_key(old))
            self._sizes.pop(queue_key(old), None)
            for pod in self._pods.by_index(BY_CONTROLLER, old.metadata.uid):
                self.enqueue(_STRAY + queue_key(pod))

    def _pod_changed(self, old: Pod | None, new: Pod | None) -> None:
        if new is not None and may_find_adopter(old, new):
            for key in self._adopters(new):
                self.enqueue(key)
        owners = [controller_of(pod.metadata) for pod in (old, new) if pod is not None]
        for owner in {owner.uid: owner for owner in owners if owner is not None and is_a(owner, Job)}.values():
            pod = new if new is not None else old
            assert pod is not None
            key = f"{pod.metadata.namespace}/{owner.name}"
            self._control.note(key, pod.metadata.name, new)
            self._note_settled(owner.uid, pod, is_owned=new is not None and controller_of(new.metadata) == owner)
            self.enqueue(key, _GATHER_S + _GATHER_S_PER_POD * self._sizes.get(key, 0))
        if new is not None and (stray := self._stray_key(new)):
            self.enqueue(stray)

    def _note_settled(self, job_uid: str, pod: Pod, *, is_owned: bool) -> None:
        last = self._last_settled.get(job_uid)
        if is_owned and _is_settled(pod, job_uid):
            self._last_settled[job_uid] = pod if last is None else max(last, pod, key=ended_s)
        elif last is not None and last.metadata.uid == pod.metadata.uid:
            del self._last_settled[job_uid]

    def _adopters(self, pod: Pod) -> list[str]:
        """Keys of the Jobs that can adopt this pod, which has no controller."""
        if not is_active(pod):
            return []
        uid, found = pod.metadata.labels.get(CONTROLLER_UID, ""), []
        for obj in self._jobs.cache.list():
            # Most Jobs select pods by their own uid. Checking that first avoids parsing all Jobs, which is slow.
            if obj.metadata.namespace != pod.metadata.namespace or not (
                obj.metadata.uid == uid or b'"manualSelector":true' in obj.fields.text
            ):
                continue
            job = self._jobs.read(obj)
            if job is None or is_finished(job) or job.metadata.HasField("deletionTimestamp"):
                continue
            if compile_selector(job.spec.selector)(pod.metadata.labels):
                found.append(queue_key(obj))
        return found

    def _stray_key(self, pod: Pod) -> str:
        """The queue key of a pod whose Job is not in the cache, or an empty string for any other pod."""
        if FINALIZER not in pod.metadata.finalizers:
            return ""
        owner = controller_of(pod.metadata)
        held = owner is not None and self._jobs.uid_of(f"{pod.metadata.namespace}/{owner.name}") == owner.uid
        return "" if held else _STRAY + queue_key(pod)

    # -- reconciliation ----------------------------------------------------------------------------------------------

    async def reconcile(self, key: str) -> float | None:
        if key.startswith(_STRAY):
            await self._free_stray(key.removeprefix(_STRAY))
            return None
        job = self._jobs.get(key)
        if job is None or job.spec.managedBy not in ("", CONTROLLER):
            return None
        # Checked before the pods are listed, because more may arrive while some are counted.
        seen = self._control.expectations.wait_s(key) is None
        if is_finished(job):
            await self._free_all(self._pods.by_index(_UNSETTLED, job.metadata.uid))
            return await self._expire(job)
        pods = await self._control.claim(job, self._pods, finalizer=FINALIZER, index=_UNSETTLED)
        if job.metadata.uid in self._last_settled:
            pods.append(self._last_settled[job.metadata.uid])
        self._sizes[key] = len(pods)
        stored = JobStatus()
        stored.CopyFrom(job.status)
        if job.metadata.HasField("deletionTimestamp"):  # the pods that the deletion stops must not count as failed
            await self._free_all([pod for pod in pods if not pod_is_finished(pod)])
        ended = to_count(job, pods)
        if len(ended) == COUNTED_PER_STEP:
            seen = False  # more pods may have finished; they are not missing and are counted in the next reconcile
        if not await self._count(job, pods, ended, stored):
            return None
        around = self._control.surroundings(job.metadata.namespace, self._pods, self._nodes)
        deciding = decide(job, pods, int(self.time.now_s()), seen=seen, around=around, age_s=self.time.age_s)
        step = await run_cooperatively(deciding, self.env.clock)
        if (step.stop or step.give_up) and step.status.conditions != stored.conditions:
            # Store the condition before deleting pods, or the next leader would not know why they have ended.
            job.status.CopyFrom(step.status)
            if not await self._jobs.write_status(job):
                return None
        failure = await self._act(key, job, step)
        if not same(step.status, stored):
            job.status.CopyFrom(step.status)
            if not await self._jobs.write_status(job):
                return None
            self._tell(job, stored)
        if failure is not None:
            raise failure  # retried with back-off
        waits = [s for s in (step.recheck_s, self._control.expectations.wait_s(key)) if s is not None]
        return min(waits) if waits else None

    async def _act(self, key: str, job: Job, step: JobStep) -> Exception | None:
        await self._free_all([*step.give_up, *step.release])  # so that they do not count
        doomed = [*step.give_up, *step.stop]
        if doomed:
            await self._control.delete(key, job, doomed)
            step.status.active -= len(doomed)
            step.status.ready -= sum(map(pod_is_ready, doomed))
            step.status.terminating += len(doomed)
        if not step.create:
            return None
        suffixes = [random_suffix(self.env.rand.token(5)) for _ in range(step.create)]
        if job.spec.completionMode == INDEXED:
            of = zip(suffixes, step.indexes, strict=True)
            made = [new_pod(job, suffix, index, step.failures.get(index)) for suffix, index in of]
        else:
            made = [new_pod(job, suffix) for suffix in suffixes]
        failure = await self._control.create(key, job, made)
        if failure is None:
            step.status.active += len(made)
        return failure

    async def _expire(self, job: Job) -> float | None:
        left_s = None if job.metadata.HasField("deletionTimestamp") else expires_in_s(job, self.time.age_s)
        if left_s is None or left_s > 0:
            return left_s
        log.info("event=job_expired key=%s", queue_key(job))
        await self.env.client.discard(
            info_of(Job).as_type, job.metadata, unchanged=True, propagation_policy="Foreground"
        )
        return None

    # -- counting ----------------------------------------------------------------------------------------------------

    async def _count(self, job: Job, pods: Sequence[Pod], over: Sequence[Pod], stored: JobStatus) -> bool:
        """Count the pods in ``over`` as far as possible now. Returns False if the Job is gone."""
        # The cache may be older than the last count of an earlier leader, so read the pods from the store.
        fresh = [pod for pod in await asyncio.gather(*map(self._read, over)) if pod is not None]
        ended = uncounted(job, fresh)
        if ended:
            job.status.CopyFrom(count(job, ended))
            if not same(job.status, stored):
                if not await self._jobs.write_status(job):
                    return False
                stored.CopyFrom(job.status)
        named = {*job.status.uncountedTerminatedPods.succeeded, *job.status.uncountedTerminatedPods.failed}
        held = {pod.metadata.uid: pod for pod in pods if pod.metadata.uid in named}
        held |= {pod.metadata.uid: pod for pod in ended}
        if named - held.keys():  # they may be settled already
            owned = self._pods.by_index(BY_CONTROLLER, job.metadata.uid)
            held = {pod.metadata.uid: pod for pod in owned if pod.metadata.uid in named} | held
        await self._free_all(list(held.values()))
        free = set(held)
        if named - free:
            # A leader died between the last two steps. The pods are gone, or the cache does not have them yet.
            there = (await self.env.client.list(Pod, namespace=job.metadata.namespace)).items
            free |= named - {pod.metadata.uid for pod in there if FINALIZER in pod.metadata.finalizers}
        settle(job.status, free)
        return True

    async def _read(self, pod: Pod) -> Pod | None:
        """The stored pod, or None if it is gone."""
        found = await self.env.client.find(Pod, pod.metadata.name, namespace=pod.metadata.namespace)
        return found if found is not None and found.metadata.uid == pod.metadata.uid else None

    async def _free_all(self, pods: Sequence[Pod]) -> None:
        """Remove the finalizer from all pods. If some updates fail, raise the first error after all were tried."""
        held = [pod for pod in pods if FINALIZER in pod.metadata.finalizers]
        outcomes: list[BaseException | None] = []
        for start in range(0, len(held), COUNTED_PER_STEP):
            batch = held[start : start + COUNTED_PER_STEP]
            outcomes += await asyncio.gather(*map(self._free, batch), return_exceptions=True)
        for outcome in outcomes:
            if isinstance(outcome, BaseException):
                raise outcome

    async def _free(self, pod: Pod) -> None:
        present: Pod | None = pod
        while present is not None and FINALIZER in present.metadata.finalizers:
            changed = Pod()
            changed.CopyFrom(present)
            changed.metadata.finalizers.remove(FINALIZER)
            try:
                await self.env.client.update(changed)
                return
            except NotFoundError:
                return
            except ConflictError:  # the pod has changed since
                present = await self._read(pod)
                if present is not None and controller_of(present.metadata) != controller_of(pod.metadata):
                    return  # another Job adopted the pod, or its Job released it; that change has its own event

    async def _free_stray(self, key: str) -> None:
        namespace, name = split_key(key)
        pod = self._pods.get(name, namespace)
        if pod is None or FINALIZER not in pod.metadata.finalizers:
            return
        owner = controller_of(pod.metadata)
        if owner is None and self._adopters(pod):
            return
        if owner is not None and is_a(owner, Job):
            kind: Any = info_of(Job).as_type
            job = await self.env.client.find(kind, owner.name, namespace=namespace)  # the cache may be behind
            if job is not None and job.metadata.uid == owner.uid:
                return
        await self._free(pod)

    # -- events and conditions ---------------------------------------------------------------------------------------

    def _tell(self, job: Job, before: JobStatus) -> None:
        for type_, kind, reason in (
            ("Complete", "Normal", "Completed"),
            ("Failed", "Warning", ""),
            ("Suspended", "Normal", "Suspended"),
        ):
            now = condition_of(job.status, type_)
            if now is not None and condition_of(before, type_) is None:
                said = "Job completed" if type_ == "Complete" else now.message
                self.env.events.event(job, kind, reason or now.reason, said)
        if condition_of(before, "Suspended") is not None and condition_of(job.status, "Suspended") is None:
            self.env.events.event(job, "Normal", "Resumed", "Job resumed")
