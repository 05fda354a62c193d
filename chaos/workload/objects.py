"""The load part ``objects``: records each change of the application's workloads, pods, Services and budgets.

It sends no load. ``chaos.judge.objects`` defines the recorded facts, from which ``chaos.causes`` explains failures.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import asdict, replace
from functools import partial
from typing import Any, Final

from chaos.cluster.target import WorkloadName
from chaos.cluster.workloads import MESSAGES, workload_of
from chaos.history import ObjectSeen, Recorder
from chaos.judge.objects import RecordedBudget, RecordedPod, RecordedService, RecordedWorkload
from chaos.workload.stores import is_scratch, store_of
from controlplane.base.clock import Clock
from controlplane.base.rand import Rand
from controlplane.client import ApiClient, Informer
from controlplane.kube import pod_amounts
from controlplane.kube.encoding.messages import as_message
from controlplane.kube.kinds import info_of
from controlplane.kube.objects import pod_is_ready
from controlplane.kube.pod_mobility import lost_mark
from controlplane.pb.k8s.apps_v1_pb2 import DaemonSet, Deployment, StatefulSet
from controlplane.pb.k8s.autoscaling_v2_pb2 import HorizontalPodAutoscaler
from controlplane.pb.k8s.batch_v1_pb2 import Job
from controlplane.pb.k8s.core_v1_pb2 import Container, Event, Pod, PodSpec, PodTemplateSpec, Service
from controlplane.pb.k8s.intstr_pb2 import IntOrString
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget

__all__ = ["ObjectRecorder", "pod_facts", "workload_facts"]

_MESSAGE_MAX: Final = 500
_PROBE_KILL: Final = re.compile(r"failed (liveness|startup) probe")
#: Commands that write no data, unless their output is redirected to a file.
_NO_DATA: Final = re.compile(r"(\S*/)?(chown|chmod|chgrp|mkdir|ls|echo|set|true)(\s|$)")
_DISCARDED_OUTPUT: Final = re.compile(r"&?>\s*(/dev/null|&\d)")
_SHELL: Final = re.compile(r"^(\S*/)?(ba|a|da)?sh( -\w+)+ ")
#: Names of ports that serve a monitor and not the application's users.
_SIDE_PORT: Final = re.compile(r"(metrics?|prom|prometheus|exporter|healthz?|healthcheck|debug)\b")


class ObjectRecorder:
    """Watches the objects of some namespaces, and records their facts whenever these change. ``known`` is
    ``Target.facts``."""

    def __init__(
        self,
        api: ApiClient,
        namespaces: Collection[str],
        recorder: Recorder,
        clock: Clock,
        rand: Rand,
        known: Mapping[str, Mapping[str, Any]] = {},
    ) -> None:
        self._recorder, self._known = recorder, known
        self._recorded: dict[tuple[str, str], object] = {}
        #: Pod uid -> the probe that has ended one of its containers.
        self._killed_by: dict[str, str] = {}
        self._informers: list[Informer[Any]] = []
        #: (namespace, kind) -> the informer of the objects on which the facts of workloads depend.
        self._context: dict[tuple[str, type[Any]], Informer[Any]] = {}
        #: Tasks that end only when they are cancelled.
        self.tasks: list[asyncio.Task[None]] = []
        readers: dict[type[Any], Callable[[Any], Any]] = {
            **dict.fromkeys((Deployment, StatefulSet, DaemonSet, Job), self._workload_facts),
            PodDisruptionBudget: _budget_facts,
        }
        for namespace in sorted(namespaces):
            watch = partial(Informer, api, namespace=namespace, clock=clock, rand=rand, backoff_cap_s=0.2)
            for kind in (Service, HorizontalPodAutoscaler):
                self._context[namespace, kind] = watch(info_of(kind).as_type)
            self._context[namespace, Service].on_change(partial(self._object_changed, Service, _service_facts))
            for kind, read in readers.items():
                self._follow(watch(info_of(kind).as_type), partial(self._object_changed, kind, read))
            pods: Informer[Any] = watch(Pod)
            self._follow(pods, self._pod_changed)
            self._follow(watch(Event, field_selector="reason=Killing"), partial(self._event_seen, pods))

    def _follow(self, informer: Informer[Any], handler: Callable[[Any, Any], None]) -> None:
        informer.on_change(handler)
        self._informers.append(informer)

    async def start(self) -> None:
        """Start watching, and wait until the present state is recorded."""
        for informers in (self._context.values(), self._informers):
            self.tasks += [asyncio.create_task(informer.run()) for informer in informers]
            for informer in informers:
                await informer.wait_synced()

    def _workload_facts(self, workload: Any) -> RecordedWorkload:
        services, autoscalers = (
            [_typed(obj, kind) for obj in self._context[workload.metadata.namespace, kind].list()]
            for kind in (Service, HorizontalPodAutoscaler)
        )
        meta = workload.metadata
        name = WorkloadName(meta.namespace, type(workload).__name__, meta.name)
        known = self._known.get(str(workload_of(workload) if isinstance(workload, Pod) else name), {})
        return replace(workload_facts(workload, services, autoscalers), **known)

    def _object_changed(self, kind: type[Any], read: Callable[[Any], Any], *versions: Any) -> None:
        old, new = (_typed(obj, kind) for obj in versions)
        self._changed(kind.__name__, read, old, new)

    def _pod_changed(self, old: Pod | None, new: Pod | None) -> None:
        if new is not None and (owner := workload_of(new)).kind == "Pod":
            self._record("BarePod", new, self._workload_facts(new))
        elif new is not None and owner.kind not in (*MESSAGES, "Job") and ("Owner", str(owner)) not in self._recorded:
            meta = ObjectMeta(namespace=owner.namespace, name=f"{owner.kind.lower()}/{owner.name}", uid=str(owner))
            self._record("Owner", Pod(metadata=meta), self._workload_facts(new))
        self._changed("Pod", lambda pod: pod_facts(pod, self._killed_by.get(pod.metadata.uid, "")), old, new)

    def _event_seen(self, pods: Informer[Pod], _: Event | None, event: Event | None) -> None:
        if event is None or not (probe := _PROBE_KILL.search(event.message)):
            return
        pod = pods.get(event.involvedObject.name, event.metadata.namespace)
        if pod is not None and pod.metadata.uid == event.involvedObject.uid:
            self._killed_by[pod.metadata.uid] = probe[1]
            self._pod_changed(pod, pod)

    def _changed(self, kind: str, read: Callable[[Any], Any], old: Any, new: Any) -> None:
        if old is not None and (new is None or new.metadata.uid != old.metadata.uid):
            self._record(kind, old, read(old))
            meta = old.metadata
            del self._recorded[kind, meta.uid]
            self._recorder.object(
                ObjectSeen(self._recorder.now_ns(), kind, meta.namespace, meta.name, meta.uid, gone=True)
            )
        if new is not None:
            self._record(kind, new, read(new))

    def _record(self, kind: str, obj: Any, facts: Any) -> None:
        meta = obj.metadata
        if self._recorded.get((kind, meta.uid)) != facts:
            self._recorded[kind, meta.uid] = facts
            self._recorder.object(
                ObjectSeen(self._recorder.now_ns(), kind, meta.namespace, meta.name, meta.uid, asdict(facts))
            )


def _typed(obj: Any, kind: type[Any]) -> Any:
    """The client delivers some kinds as ``Unstructured``."""
    return obj if obj is None or isinstance(obj, kind) else as_message(obj, kind)


def pod_facts(pod: Pod, killed_by: str = "") -> RecordedPod:
    """Return the state of a pod."""
    statuses = pod.status.containerStatuses
    ended = [status.state.terminated for status in statuses if status.state.HasField("terminated")]
    earlier = [status.lastState.terminated for status in statuses if status.lastState.HasField("terminated")]
    last = max(ended or earlier, key=lambda end: (end.finishedAt.seconds, end.exitCode), default=None)
    refusals = (c.message for c in pod.status.conditions if c.type == "PodScheduled" and c.reason == "Unschedulable")
    waiting = (status.state.waiting.reason for status in (*pod.status.initContainerStatuses, *statuses))
    deleting = pod.metadata.HasField("deletionTimestamp")
    return RecordedPod(
        workload=str(workload_of(pod)),
        node=pod.spec.nodeName,
        ready=pod_is_ready(pod),
        deleting=deleting or lost_mark(pod) is not None,
        unschedulable="" if pod.spec.nodeName else next(refusals, "")[:_MESSAGE_MAX],
        restarts=sum(status.restartCount for status in statuses),
        ended=bool(ended) and (not deleting or len(ended) == len(statuses)),  # a deletion ends with the last exit
        exit_code=last.exitCode if last else 0,
        reason=last.reason if last else "",
        waiting=next(filter(None, waiting), ""),
        killed_by=killed_by,
        labels=_pairs(pod.metadata.labels),
    )


def workload_facts(
    workload: Deployment | StatefulSet | DaemonSet | Job | Pod,
    services: Iterable[Service] = (),
    autoscalers: Iterable[HorizontalPodAutoscaler] = (),
) -> RecordedWorkload:
    """Return the properties of a workload that can explain a failure. The other objects are those of its namespace."""
    template = workload if isinstance(workload, Pod) else workload.spec.template
    spec = template.spec
    strategy: Any = None
    if isinstance(workload, Deployment):
        strategy = workload.spec.strategy
    elif isinstance(workload, StatefulSet | DaemonSet):
        strategy = workload.spec.updateStrategy
    limited = strategy is not None and strategy.rollingUpdate.HasField("maxUnavailable")
    may_surge = isinstance(workload, Deployment | DaemonSet) and strategy.rollingUpdate.HasField("maxSurge")
    own = [one.metadata.name for one in workload.spec.volumeClaimTemplates] if isinstance(workload, StatefulSet) else []
    claims = {
        v.name: v.volumeSource.persistentVolumeClaim.claimName for v in _volumes(spec, "persistentVolumeClaim")
    } | {name: name for name in own}
    written = {name for container in spec.containers for name in _written(container)}
    mounts = [mount for container in spec.containers for mount in container.volumeMounts if not mount.readOnly]
    empty_dirs = tuple(volume.name for volume in _volumes(spec, "emptyDir") if volume.name in written)
    custom = (one for one in workload.metadata.ownerReferences if "." in one.apiVersion)
    operated_by = next((f"{one.kind.lower()}/{one.name}" for one in custom), "")
    serving = _serving_ports(template, services)
    unprobed = [
        (one, port) for one, port in serving if not one.HasField("readinessProbe") and not one.HasField("startupProbe")
    ]
    main, port = (unprobed or serving or [(Container(), 0)])[0]
    requests = pod_amounts.of_pod(spec, "requests")
    return RecordedWorkload(
        replicas=workload.spec.replicas if isinstance(workload, Deployment | StatefulSet) else 1,
        labels=_pairs(template.metadata.labels),
        strategy=strategy.type if strategy is not None else "",
        max_unavailable=_text(strategy.rollingUpdate.maxUnavailable) if limited else "",
        surges=may_surge and _text(strategy.rollingUpdate.maxSurge) not in ("0", "0%"),
        pinned_by=() if isinstance(workload, Pod) else tuple(_pins(spec)),
        container=main.name,
        port=port,
        unprobed=main.name if unprobed else "",
        readiness=next((field.name for field, _ in main.readinessProbe.handler.ListFields()), ""),
        probe_delay_s=max(main.readinessProbe.initialDelaySeconds, main.startupProbe.initialDelaySeconds),
        pre_stop=main.lifecycle.HasField("preStop"),
        pre_stop_s=main.lifecycle.preStop.sleep.seconds,
        grace_s=spec.terminationGracePeriodSeconds if spec.HasField("terminationGracePeriodSeconds") else 30,
        requests=", ".join(f"{name}: {pod_amounts.written(name, amount)}" for name, amount in sorted(requests.items())),
        empty_dirs=empty_dirs,
        scratch_dirs=tuple(n for n in empty_dirs if all(is_scratch(one.mountPath) for one in mounts if one.name == n)),
        store=next(filter(None, map(store_of, spec.containers)), ""),
        operated_by=operated_by,
        claims=tuple(claim for name, claim in claims.items() if name in written),
        host_paths=tuple(volume.name for volume in _volumes(spec, "hostPath") if volume.name in written),
        own_claims=bool(own or (claims and operated_by and isinstance(workload, Pod))),
        init_writers=tuple(
            one.name for one in spec.initContainers if claims.keys() & _written(one) and _may_write_data(one)
        ),
        autoscaler=next((one.metadata.name for one in autoscalers if _scales(one, workload)), ""),
    )


def _serving_ports(template: PodTemplateSpec | Pod, services: Iterable[Service]) -> list[tuple[Container, int]]:
    """Return the containers and ports that get the users' requests, as opposed to sidecars such as an exporter of
    metrics. A container need not declare its port. An unknown port is 0."""
    labels, containers = _pairs(template.metadata.labels), template.spec.containers
    targets = {
        port.targetPort.strVal or port.targetPort.intVal or port.port
        for service in services
        if service.spec.selector and set(_pairs(service.spec.selector)) <= set(labels)
        for port in service.spec.ports
        if not _SIDE_PORT.search(port.name)
    }
    declared = [(one, port) for one in containers for port in one.ports]
    without_ports = [one for one in containers if not one.ports][:1]
    numbers = sorted(target for target in targets if isinstance(target, int))
    return (
        [(one, port.containerPort) for one, port in declared if {port.name, port.containerPort} & targets]
        or [(one, number) for one in without_ports for number in numbers]
        or [(one, port.containerPort) for one, port in declared if not _SIDE_PORT.search(port.name)]
        or [(one, 0) for one in without_ports]
        or [(one, port.containerPort) for one, port in declared[:1]]
    )


def _may_write_data(container: Container) -> bool:
    """Only a container whose commands are all known to be harmless, such as ``chown``, writes no data."""
    script = _DISCARDED_OUTPUT.sub("", _SHELL.sub("", " ".join([*container.command, *container.args])))
    commands = [one for part in re.split(r"[;&|\n]", script) if (one := part.strip()) and not one.startswith("#")]
    return not commands or ">" in script or not all(map(_NO_DATA.match, commands))


def _scales(autoscaler: HorizontalPodAutoscaler, workload: Any) -> bool:
    target = autoscaler.spec.scaleTargetRef
    return bool((target.kind, target.name) == (type(workload).__name__, workload.metadata.name))


def _volumes(spec: PodSpec, source: Any) -> list[Any]:
    return [volume for volume in spec.volumes if volume.volumeSource.HasField(source)]


def _written(container: Container) -> set[str]:
    return {mount.name for mount in container.volumeMounts if not mount.readOnly}


def _pins(spec: PodSpec) -> Iterator[str]:
    if spec.nodeName:
        yield "nodeName"
    if spec.nodeSelector.keys() - {"kubernetes.io/os", "kubernetes.io/arch"}:
        yield "nodeSelector"
    if spec.affinity.nodeAffinity.HasField("requiredDuringSchedulingIgnoredDuringExecution"):
        yield "affinity.nodeAffinity"
    if spec.affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution:
        yield "affinity.podAffinity"


def _service_facts(service: Service) -> RecordedService:
    return RecordedService(_pairs(service.spec.selector))


def _budget_facts(budget: PodDisruptionBudget) -> RecordedBudget:
    spec, status = budget.spec, budget.status
    if spec.HasField("minAvailable"):
        rule = f"minAvailable: {_text(spec.minAvailable)}"
    else:
        rule = f"maxUnavailable: {_text(spec.maxUnavailable)}"
    return RecordedBudget(rule, status.expectedPods, status.currentHealthy, status.desiredHealthy)


def _text(value: IntOrString) -> str:
    return value.strVal if value.type else str(value.intVal)


def _pairs(labels: Any) -> tuple[str, ...]:
    return tuple(sorted(f"{key}={value}" for key, value in labels.items()))
