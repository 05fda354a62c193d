"""The HorizontalPodAutoscaler controller. In each period it adapts the number of replicas to their metrics;
``podautoscaler_decide`` makes the decisions.

While an autoscaler waits for a stabilization window or a policy, its history is stored in an annotation, together with
the status. So the next leader continues the wait. An idle autoscaler has no record, and writes only a changed status. A
leader that finds no record begins the windows again. A change of the target is recorded before it is made.
"""

from __future__ import annotations

import hashlib
import logging
import math
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from controlplane.api.rules.autoscaling import default_pod_autoscaler
from controlplane.base.event_loop.cooperative import share_loop
from controlplane.base.processes.options import parse_duration_s
from controlplane.controllers.autoscaler_settings import SYNC_PERIOD_MAX_S, SYNC_PERIOD_MIN_S, AutoscalerSettings
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.workload_objects import WorkloadObjects
from controlplane.controllers.workloads.podautoscaler_decide import (
    Condition,
    ScaleDecision,
    Timers,
    decide,
    decide_by_range,
    owns_zero,
    without_selector,
    zero_conditions,
)
from controlplane.controllers.workloads.podautoscaler_history import ReplicaChange, ScaleHistory
from controlplane.controllers.workloads.podautoscaler_metric_decide import TargetState
from controlplane.controllers.workloads.podautoscaler_metrics import MetricsClient, ReadExtension
from controlplane.controllers.workloads.podautoscaler_selectors import TargetSelectors
from controlplane.controllers.workloads.podautoscaler_usage import AgentUsage, Usage
from controlplane.controllers.workloads.scales import CurrentScale, NotScalableError, Scales
from controlplane.kube.conditions import set_condition
from controlplane.kube.encoding.presence import same
from controlplane.kube.errors import ApiError, ConflictError, FencedError
from controlplane.kube.objects import queue_key
from controlplane.kube.pod_mobility import is_lost
from controlplane.kube.quantity import to_nano
from controlplane.pb.k8s.autoscaling_v2_pb2 import HorizontalPodAutoscaler, HorizontalPodAutoscalerStatus
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = ["HISTORY", "SYNC_PERIOD", "PodAutoscaler", "Usage"]

log = logging.getLogger("quarterdeck.workloads")

#: The annotation with which an autoscaler chooses its own period.
SYNC_PERIOD: Final = "quarterdeck.dev/sync-period"
#: The annotation with the record of the history.
HISTORY: Final = "quarterdeck.dev/scale-history"
#: An election loses the waiting time since the last record. So a leader renews the record this many times during the
#: longest wait, but at most once a period.
_RECORDS_PER_WAIT: Final = 20
#: A new leader may be replaced soon. So it also renews the record after this share of its term so far, but at most
#: once a second.
_TERM_SHARE: Final = 0.25
#: The largest number of autoscalers that the message about an ambiguous selector names.
_NAMED_MAX: Final = 10


@dataclass(slots=True)
class _Progress:
    """The state of one autoscaler in this term. Times are monotonic unless stated.

    Attributes:
        is_own_zero: whether the autoscaler may start a target without replicas. Otherwise somebody has stopped it.
        recorded: the content of the history in the stored record, or None if no record is needed.
        renew_s: the time at which the ages in the record are renewed.
        due_s, decided_for: the time of the next decision, and the generation and timers of the last one.
        replicas: the replicas of the target after the last decision, if it was read.
        scaled_at: the Unix time of a change that the stored status does not show yet, or 0.
    """

    history: ScaleHistory
    is_own_zero: bool
    recorded: object = None
    renew_s: float = -math.inf
    due_s: float = -math.inf
    decided_for: tuple[int, Timers] | None = None
    replicas: int | None = None
    scaled_at: int = 0


class PodAutoscaler(Controller):
    name = "podautoscaler"
    workers = 5  # a metrics server that hangs occupies a worker for seconds

    def __init__(
        self, env: Environment, usage: Usage, read_extension: ReadExtension, settings: AutoscalerSettings | None = None
    ) -> None:
        super().__init__(env)
        self._settings = settings or AutoscalerSettings()
        self._metrics = MetricsClient(read_extension, AgentUsage(usage, env.caches.of(Node), env.clock), env.kinds)
        self._autoscalers = WorkloadObjects(env, HorizontalPodAutoscaler, default_pod_autoscaler)
        self._scales = Scales(env)
        self._selectors = TargetSelectors(env.caches.of(Pod))
        #: The keys of the autoscalers whose selectors have not been read in this term, by namespace.
        self._unread: dict[str, set[str]] = {}
        self._progress: dict[str, _Progress] = {}
        self._led_since_s = 0.0
        self._autoscalers.cache.on_change(self._changed)

    def keys(self) -> Iterable[str]:
        return self._autoscalers.all_keys()

    def on_lead(self) -> None:
        self._progress.clear()
        self._led_since_s = self.env.clock.monotonic()
        for one in self._autoscalers.cache.list():
            self._unread.setdefault(one.metadata.namespace, set()).add(queue_key(one))

    def _changed(self, old: api_pb2.Unstructured | None, new: api_pb2.Unstructured | None) -> None:
        if old is not None and (new is None or new.metadata.uid != old.metadata.uid):
            self._progress.pop(old.metadata.uid, None)
            self._selectors.remove(queue_key(old))
            self._mark_read(old.metadata.namespace, queue_key(old))
        if new is not None and (old is None or _input_of(old) != _input_of(new)):
            self._unread.setdefault(new.metadata.namespace, set()).add(queue_key(new))
            self.enqueue(queue_key(new))

    async def reconcile(self, key: str) -> float | None:
        autoscaler = self._autoscalers.get(key)
        if autoscaler is None:
            self._selectors.remove(key)  # a reconcile may have added it during the deletion
            return None
        clock, meta = self.env.clock, autoscaler.metadata
        if meta.uid not in self._progress:
            self._progress[meta.uid] = self._inherit(autoscaler)
        progress = self._progress[meta.uid]
        timers = Timers.of(autoscaler.spec, self._settings, self._period_s(autoscaler))
        status = HorizontalPodAutoscalerStatus()
        status.CopyFrom(autoscaler.status)
        is_due = clock.monotonic() >= progress.due_s or progress.decided_for != (meta.generation, timers)
        if is_due:
            await self._sync(autoscaler, status, progress, timers)
        await self._store(autoscaler, status, progress, timers)
        if is_due:
            progress.due_s, progress.decided_for = clock.monotonic() + timers.period_s, (meta.generation, timers)
            progress.scaled_at = 0
        is_aging = progress.recorded is not None and progress.history.is_aging
        return max(min(progress.due_s, progress.renew_s if is_aging else math.inf) - clock.monotonic(), 0.001)

    def _period_s(self, autoscaler: HorizontalPodAutoscaler) -> float:
        """Return the time between two decisions. An invalid annotation causes an Event, and the setting applies."""
        text = autoscaler.metadata.annotations.get(SYNC_PERIOD)
        if text is None:
            return self._settings.sync_period_s
        try:
            period_s = parse_duration_s(text)
        except ValueError:
            period_s = 0
        if SYNC_PERIOD_MIN_S <= period_s <= SYNC_PERIOD_MAX_S:
            return period_s
        allowed = f"a duration from {SYNC_PERIOD_MIN_S}s to {SYNC_PERIOD_MAX_S}s"
        self._warn(autoscaler, "InvalidSyncPeriod", f"{SYNC_PERIOD} is ignored: {text[:40]!r} is not {allowed}")
        return self._settings.sync_period_s

    # -- one decision --------------------------------------------------------------------------------------------------

    async def _sync(
        self,
        autoscaler: HorizontalPodAutoscaler,
        status: HorizontalPodAutoscalerStatus,
        progress: _Progress,
        timers: Timers,
    ) -> None:
        """Decide, change the target, and put the result into ``status``."""
        status.observedGeneration = autoscaler.metadata.generation
        try:
            target = await self._read_target(autoscaler)
        except (NotScalableError, ApiError) as error:
            self._selectors.remove(queue_key(autoscaler))
            self._warn(autoscaler, "FailedGetScale", _text(error))
            message = f"the HPA controller was unable to get the target's current scale: {_text(error)}"
            self._set_conditions(status, [Condition("AbleToScale", False, "FailedGetScale", message)])
            progress.replicas = None
            return
        progress.replicas = target.replicas
        if target.replicas:
            progress.is_own_zero = False
        if progress.history.scaling is not None:
            self._finish_change(progress, target.replicas, timers, is_exact=False)
        if progress.history.latest is None:
            progress.history.recommend(self.env.clock.monotonic(), target.replicas)
        made = await self._decide(autoscaler, target, progress, timers)
        for reason, message in made.warnings:
            self._warn(autoscaler, reason, message)
        message = "the HPA controller was able to get the target's current scale"
        conditions = [Condition("AbleToScale", True, "SucceededGetScale", message), *made.conditions]
        if made.replicas is not None and made.replicas != target.replicas:
            conditions.append(await self._rescale(autoscaler, target, made.replicas, made.why, progress, timers))
        if made.replicas is not None and made.replicas == progress.replicas:
            status.desiredReplicas = made.replicas
        conditions += zero_conditions(autoscaler, is_own_zero=progress.is_own_zero and not progress.replicas)
        if progress.scaled_at:
            status.lastScaleTime.seconds = progress.scaled_at
        status.currentReplicas = target.replicas
        del status.currentMetrics[:]
        status.currentMetrics.extend(made.metrics)
        self._set_conditions(status, conditions)

    async def _read_target(self, autoscaler: HorizontalPodAutoscaler) -> CurrentScale:
        reference, namespace = autoscaler.spec.scaleTargetRef, autoscaler.metadata.namespace
        return await self._scales.require(namespace, reference.apiVersion, reference.kind, reference.name)

    async def _decide(
        self, autoscaler: HorizontalPodAutoscaler, target: CurrentScale, progress: _Progress, timers: Timers
    ) -> ScaleDecision:
        key, clock = queue_key(autoscaler), self.env.clock
        await self._read_selectors(autoscaler.metadata.namespace, but=key)
        by_range = decide_by_range(autoscaler.spec, target.replicas, is_own_zero=progress.is_own_zero)
        try:
            self._put_selector(autoscaler, target)
        except ApiError as error:
            message = f"couldn't convert selector into a corresponding internal selector object: {error.message}"
            return by_range or without_selector("InvalidSelector", message)
        if by_range is not None:
            return by_range
        if not target.selector:
            return without_selector("SelectorRequired", "selector is required")
        pods = self._selectors.pods_of(key)
        if len(rivals := self._selectors.controlling(pods)) > 1:
            message = f"are controlled by more than one HPA (e.g. [{' '.join(rivals[:_NAMED_MAX])}])"
            return without_selector("AmbiguousSelector", f"pods by selector {target.selector} {message}")
        reachable = [pod for pod in pods if not is_lost(pod)]
        readings = await self._metrics.of(autoscaler, target.selector, reachable, timers.period_s)
        state = TargetState(target.replicas, target.status_replicas, pods, clock.wall_ms() / 1000)
        return decide(autoscaler, state, readings, progress.history, clock.monotonic(), self._settings, timers)

    async def _rescale(
        self,
        autoscaler: HorizontalPodAutoscaler,
        target: CurrentScale,
        replicas: int,
        why: str,
        progress: _Progress,
        timers: Timers,
    ) -> Condition:
        progress.history.scaling = target.replicas, replicas
        if not replicas:
            progress.is_own_zero = True
        await self._store(autoscaler, autoscaler.status, progress, timers)
        try:
            await self._scales.write(target, replicas)
        except FencedError:
            raise
        except ApiError as error:  # the write may have been applied, which the next decision finds out
            self._warn(autoscaler, "FailedRescale", f"New size: {replicas}; reason: {why}; error: {error.message}")
            message = f"the HPA controller was unable to update the target scale: {error.message}"
            return Condition("AbleToScale", False, "FailedUpdateScale", message)
        self._finish_change(progress, replicas, timers, is_exact=True)
        self.env.events.event(autoscaler, "Normal", "SuccessfulRescale", f"New size: {replicas}; reason: {why}")
        message = f"the HPA controller was able to update the target scale to {replicas}"
        return Condition("AbleToScale", True, "SucceededRescale", message)

    def _finish_change(self, progress: _Progress, replicas: int, timers: Timers, *, is_exact: bool) -> None:
        """Add the change that was begun to the history, unless the target still has its old number of replicas."""
        assert progress.history.scaling is not None
        (before, after), progress.history.scaling, progress.replicas = progress.history.scaling, None, replicas
        if replicas != before:
            change = ReplicaChange(self.env.clock.monotonic(), after - before, is_exact)
            progress.history.add_change(change, timers.up_policies_s if after > before else timers.down_policies_s)
        if replicas == after:
            progress.scaled_at = self.env.clock.wall_ms() // 1000

    def _set_conditions(self, status: HorizontalPodAutoscalerStatus, conditions: Iterable[Condition]) -> None:
        """Set these conditions in order. The transition time of a condition changes only with its status."""
        now_s = self.env.clock.wall_ms() // 1000
        for one in {one.type: one for one in conditions}.values():
            known = set_condition(status, one.type, str(one.status), one.reason, one.message, now_s)
            known.observedGeneration = status.observedGeneration

    def _warn(self, autoscaler: HorizontalPodAutoscaler, reason: str, message: str) -> None:
        self.env.events.event(autoscaler, "Warning", reason, message)

    # -- autoscalers of the same pods ----------------------------------------------------------------------------------

    async def _read_selectors(self, namespace: str, *, but: str) -> None:
        """Read the selectors of the other autoscalers of a namespace that have not decided yet. Otherwise the first of
        two autoscalers of the same pods would act once after each election."""
        for key in sorted(self._unread.get(namespace, set()) - {but}):
            if key in self._unread.get(namespace, ()) and (other := self._autoscalers.get(key)) is not None:
                await share_loop()
                with suppress(NotScalableError, ApiError):  # the other autoscaler reports this in its own status
                    self._put_selector(other, await self._read_target(other))
            self._mark_read(namespace, key)

    def _put_selector(self, autoscaler: HorizontalPodAutoscaler, target: CurrentScale) -> None:
        """Note which pods an autoscaler controls. Raises ApiError if the selector is malformed."""
        key = queue_key(autoscaler)
        self._mark_read(autoscaler.metadata.namespace, key)
        if target.selector and (target.replicas or not autoscaler.spec.minReplicas):
            self._selectors.put(key, target.selector)
        else:
            self._selectors.remove(key)
        if self._autoscalers.uid_of(key) != autoscaler.metadata.uid:
            self.enqueue(key)  # it was deleted meanwhile, so its selector must go

    def _mark_read(self, namespace: str, key: str) -> None:
        self._unread.get(namespace, set()).discard(key)
        if not self._unread.get(namespace):
            self._unread.pop(namespace, None)

    # -- the stored status and history ---------------------------------------------------------------------------------

    def _inherit(self, autoscaler: HorizontalPodAutoscaler) -> _Progress:
        history = ScaleHistory()
        if (record := autoscaler.metadata.annotations.get(HISTORY)) is not None:
            try:
                history = ScaleHistory.inherit(record, self.env.clock.monotonic(), _digest(autoscaler))
            except ValueError as error:
                log.warning("event=unusable_scale_history key=%s reason=%s", queue_key(autoscaler), error)
        return _Progress(history, owns_zero(autoscaler, history))

    async def _store(
        self,
        autoscaler: HorizontalPodAutoscaler,
        status: HorizontalPodAutoscalerStatus,
        progress: _Progress,
        timers: Timers,
    ) -> None:
        """Write the status and the record of the history, if one of them is out of date. Raises ApiError."""
        now_s, history, annotations = self.env.clock.monotonic(), progress.history, autoscaler.metadata.annotations
        timers.expire(history, now_s)
        content = history.content() if _is_waiting(autoscaler, progress) else None
        is_stale = content != progress.recorded or (content is not None) != (HISTORY in annotations)
        has_aged = content is not None and history.is_aging and now_s >= progress.renew_s
        if not is_stale and not has_aged and same(status, autoscaler.status):
            return
        if status is not autoscaler.status:
            autoscaler.status.CopyFrom(status)
        annotations.pop(HISTORY, None)
        if content is not None:
            annotations[HISTORY] = history.record(now_s, _digest(autoscaler))
        progress.recorded = object()  # the outcome of a write that fails is unknown
        try:
            await self._autoscalers.write_status(autoscaler)
        except ApiError as error:
            if not isinstance(error, ConflictError | FencedError):
                self._warn(autoscaler, "FailedUpdateStatus", error.message)
            raise
        usual_s = max(timers.period_s, max(timers) / _RECORDS_PER_WAIT)
        progress.recorded = content
        progress.renew_s = self.env.clock.monotonic() + min(usual_s, max((now_s - self._led_since_s) * _TERM_SHARE, 1))


def _is_waiting(autoscaler: HorizontalPodAutoscaler, progress: _Progress) -> bool:
    """Whether the next leader needs the history: for the policies, or because the metrics ask for another size."""
    history, spec = progress.history, autoscaler.spec
    if history.changes or history.scaling:
        return True
    if history.latest is None or progress.replicas is None:  # a target that cannot be read may still have to shrink
        return history.is_aging
    wanted = history.latest.replicas
    return progress.replicas not in (wanted, min(max(wanted, spec.minReplicas), spec.maxReplicas))


def _digest(autoscaler: HorizontalPodAutoscaler) -> str:
    """Identify an autoscaler and its status, regardless of the form in which the status is stored."""
    status = autoscaler.status
    sources = (value for one in status.currentMetrics for _, value in one.ListFields() if not isinstance(value, str))
    amounts = [one.current.averageValue.string or one.current.value.string or "0" for one in sources]
    conditions = [(one.reason, one.lastTransitionTime.seconds) for one in status.conditions]
    counts = status.currentReplicas, status.desiredReplicas, status.lastScaleTime.seconds
    facts = autoscaler.metadata.uid, counts, conditions, [to_nano(amount) for amount in amounts]
    return hashlib.blake2s(repr(facts).encode(), digest_size=6).hexdigest()


def _input_of(autoscaler: api_pb2.Unstructured) -> tuple[object, ...]:
    """The values whose change causes a decision at once."""
    return autoscaler.metadata.uid, autoscaler.metadata.generation, autoscaler.metadata.annotations.get(SYNC_PERIOD)


def _text(error: Exception) -> str:
    return error.message if isinstance(error, ApiError) else str(error)
