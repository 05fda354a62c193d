"""The HorizontalPodAutoscaler controller. In each period it adapts the number of replicas to their metrics;
``podautoscaler_decide`` makes the decisions.

It scales by CPU time and memory, and by the metrics of extension servers. If an APIService serves ``metrics.k8s.io``,
CPU time and memory come from its server, and otherwise from the agents. The controller remembers its recent changes and
recommendations only for one term, so a new leader does not scale down in its first five minutes.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Final

from controlplane.api.rules.autoscaling import default_pod_autoscaler
from controlplane.base.autoscaler_settings import SYNC_PERIOD_MAX_S, SYNC_PERIOD_MIN_S, AutoscalerSettings
from controlplane.base.options import parse_duration_s
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.indexes import BY_LABEL, label_key
from controlplane.controllers.workload_objects import WorkloadObjects
from controlplane.controllers.workloads.podautoscaler_decide import Condition, PodUsage, ScaleHistory, decide
from controlplane.controllers.workloads.podautoscaler_metrics import ExtensionMetrics, ReadExtension
from controlplane.controllers.workloads.podautoscaler_usage import AgentUsage, Usage, read_pod_usage
from controlplane.controllers.workloads.scales import CurrentScale, NotScalableError, Scales
from controlplane.kube.errors import ApiError, FencedError, NotFoundError, bad_request
from controlplane.kube.selector_text import parse_label_selector
from controlplane.pb.k8s.autoscaling_v2_pb2 import HorizontalPodAutoscaler
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = ["PodAutoscaler", "Usage"]

#: The annotation with which an autoscaler chooses its own period.
SYNC_PERIOD: Final = "quarterdeck.dev/sync-period"
#: A term ``key=value`` of a selector, for which the cache of pods has an index.
_EQUALITY: Final = re.compile(r"(?<![^,])([\w./-]+)=([\w.-]*)(?![^,])")


class PodAutoscaler(Controller):
    name = "podautoscaler"
    workers = 5  # a metrics server that hangs occupies a worker for seconds

    def __init__(
        self, env: Environment, usage: Usage, read_extension: ReadExtension, settings: AutoscalerSettings | None = None
    ) -> None:
        super().__init__(env)
        self._settings = settings or AutoscalerSettings()
        self._metrics = ExtensionMetrics(read_extension, env.kinds)
        self._read_extension = read_extension
        self._autoscalers = WorkloadObjects(env, HorizontalPodAutoscaler, default_pod_autoscaler)
        self._pods = env.caches.of(Pod)
        self._scales = Scales(env)
        self._agents = AgentUsage(usage, env.clock)
        self._history: defaultdict[str, ScaleHistory] = defaultdict(ScaleHistory)
        self._autoscalers.cache.on_change(self._changed)

    def keys(self) -> Iterable[str]:
        return self._autoscalers.all_keys()

    def on_lead(self) -> None:
        self._history.clear()

    def _changed(self, old: api_pb2.Unstructured | None, new: api_pb2.Unstructured | None) -> None:
        if new is None:
            if old is not None:
                self._history.pop(old.metadata.uid, None)
        elif (
            old is None
            or old.metadata.generation != new.metadata.generation
            or old.metadata.annotations.get(SYNC_PERIOD) != new.metadata.annotations.get(SYNC_PERIOD)
        ):
            self.enqueue(f"{new.metadata.namespace}/{new.metadata.name}")

    async def reconcile(self, key: str) -> float | None:
        autoscaler = self._autoscalers.get(key)
        if autoscaler is None or autoscaler.metadata.HasField("deletionTimestamp"):
            return None
        period_s = self._period_s(autoscaler)
        before, reference = autoscaler.status.SerializeToString(deterministic=True), autoscaler.spec.scaleTargetRef
        try:
            namespace = autoscaler.metadata.namespace
            target = await self._scales.read(namespace, reference.apiVersion, reference.kind, reference.name)
            if target is None:
                raise NotScalableError(f"{reference.kind} {reference.name} is not found")
        except (NotScalableError, ApiError) as error:
            why = f"the HPA controller was unable to get the target's current scale: {error}"
            self._fail(autoscaler, "AbleToScale", "FailedGetScale", why)
        else:
            await self._scale(autoscaler, target, period_s)
        autoscaler.status.observedGeneration = autoscaler.metadata.generation
        if autoscaler.status.SerializeToString(deterministic=True) != before:
            await self._autoscalers.write_status(autoscaler)
        return period_s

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
        message = f"the annotation {SYNC_PERIOD} is ignored: {text[:40]!r} is not {allowed}"
        self.env.events.event(autoscaler, "Warning", "InvalidSyncPeriod", message)
        return self._settings.sync_period_s

    def _fail(self, autoscaler: HorizontalPodAutoscaler, condition: str, reason: str, message: str) -> None:
        self.env.events.event(autoscaler, "Warning", reason, message)
        autoscaler.status.desiredReplicas = autoscaler.status.desiredReplicas  # a required field, even if it is 0
        self._say(autoscaler, [Condition(condition, False, reason, message)])

    async def _scale(self, autoscaler: HorizontalPodAutoscaler, target: CurrentScale, period_s: float) -> None:
        now_s, current = self.env.clock.wall_ms() / 1000, target.replicas
        namespace = autoscaler.metadata.namespace
        try:
            pods = self._pods_of(namespace, target.selector)
        except ApiError as error:
            autoscaler.status.currentReplicas = current
            self._say(autoscaler, [Condition("AbleToScale", True, "SucceededGetScale", "the target has a scale")])
            self._fail(autoscaler, "ScalingActive", "InvalidSelector", f"the HPA target's scale is unusable: {error}")
            return
        use = await self._usage_of(autoscaler, target.selector, pods, period_s)
        readings = await self._metrics.of(autoscaler, target.selector)
        history = self._history[autoscaler.metadata.uid]
        made = decide(autoscaler, current, pods, use, history, now_s, readings, self._settings)
        able = Condition("AbleToScale", True, "ReadyForNewScale", "recommended size matches current size")
        if made.replicas != current:
            try:
                await self._scales.write(target, made.replicas)
            except FencedError:
                raise
            except ApiError as error:
                said = f"New size: {made.replicas}; reason: {made.why}; error: {error}"
                self.env.events.event(autoscaler, "Warning", "FailedRescale", said)
                said = f"the HPA controller was unable to update the target scale: {error}"
                self._say(autoscaler, [Condition("AbleToScale", False, "FailedUpdateScale", said)])
                autoscaler.status.currentReplicas = current
                return
            history.changes.append((now_s, made.replicas - current))
            autoscaler.status.lastScaleTime.seconds = int(now_s)
            said = f"New size: {made.replicas}; reason: {made.why}"
            self.env.events.event(autoscaler, "Normal", "SuccessfulRescale", said)
            said = f"the HPA controller was able to update the target scale to {made.replicas}"
            able = Condition("AbleToScale", True, "SucceededRescale", said)
        for one in made.conditions:
            if one.type == "ScalingActive" and not one.status and one.reason != "ScalingDisabled":
                self.env.events.event(autoscaler, "Warning", one.reason, one.message)
        status = autoscaler.status
        status.currentReplicas, status.desiredReplicas = current, made.replicas
        if made.metrics:
            del status.currentMetrics[:]
            status.currentMetrics.extend(made.metrics)
        # The conditions of the decision replace this one, because they are more specific.
        self._say(autoscaler, {one.type: one for one in (able, *made.conditions)}.values())

    def _pods_of(self, namespace: str, selector: str) -> list[Pod]:
        """The pods that the selector of a scale matches. Raises ApiError if it is empty or malformed."""
        if not selector:
            raise bad_request("it is missing a selector")
        selects = parse_label_selector(selector)
        keys = [label_key(namespace, *term.groups()) for term in _EQUALITY.finditer(selector)]
        found = min((self._pods.by_index(BY_LABEL, key) for key in keys), key=len, default=None)
        return [
            pod
            for pod in (self._pods.list() if found is None else found)
            if pod.metadata.namespace == namespace and selects(pod.metadata.labels)
        ]

    async def _usage_of(
        self, autoscaler: HorizontalPodAutoscaler, selector: str, pods: list[Pod], period_s: float
    ) -> Mapping[tuple[str, str], PodUsage]:
        """Return the usage of the target's pods. It is empty if the autoscaler needs none, or its server fails."""
        if not any(one.type in ("Resource", "ContainerResource") for one in autoscaler.spec.metrics):
            return {}
        try:
            return await read_pod_usage(self._read_extension, autoscaler.metadata.namespace, selector)
        except NotFoundError:
            return await self._agents.of(pods, period_s)
        except ApiError as error:
            said = f"unable to fetch metrics from resource metrics API: {error.message}"
            self.env.events.event(autoscaler, "Warning", "FailedGetResourceMetric", said)
            return {}

    def _say(self, autoscaler: HorizontalPodAutoscaler, conditions: Iterable[Condition]) -> None:
        """Set these conditions. The transition time of a condition changes only with its status."""
        now_s = self.env.clock.wall_ms() // 1000
        there = {one.type: one for one in autoscaler.status.conditions}
        for said in conditions:
            known = there.get(said.type) or autoscaler.status.conditions.add(type=said.type)
            status = "True" if said.status else "False"
            if known.status != status:
                known.lastTransitionTime.seconds = now_s
            known.status, known.reason, known.message = status, said.reason, said.message
            known.observedGeneration = autoscaler.metadata.generation
