"""Explains failed requests.

The failures of a trial are split into bursts. Each burst is compared with what happened to the workloads that the fault
hit: a period without a Ready pod, the end of a container, or a container that has just become Ready.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence, Sized
from typing import Any, Final

from chaos.causes.cause import POD_SPEC, TrialCause, flow, pod_patch
from chaos.causes.placement import lost_with_node, second_replica
from chaos.causes.scene import SECOND, PodEnd, Scene
from chaos.history import Op
from chaos.judge.availability import Window
from chaos.judge.objects import POD_LABELS, RecordedWorkload
from chaos.judge.urls import only_client
from controlplane.base.formats.wording import counted

__all__ = ["commonest_error", "is_dispensable", "probe_kills", "request_causes"]

#: A burst ends if no request that fails is in progress for this long.
_BURST_GAP_NS: Final = SECOND
#: The API may show a change this much later than the requests notice it.
_LAG_NS: Final = 7 * SECOND // 10
#: The first failure follows the readiness of a pod that cannot answer within this time. A proxy that retries hides the
#: pod until the old pods have ended.
_EARLY_NS: Final = 3 * SECOND
#: Fewer failures, or a shorter time, are no evidence against a readiness probe that exists.
_EARLY_FAILURES_MIN, _EARLY_S_MIN = 5, 0.5
#: A workload is dispensable if it had no Ready pod for this long, and no request failed.
_DISPENSABLE_S: Final = 3.0
#: The ends of containers explain a burst if this share of its requests broke at them.
_AT_ENDS_MIN: Final = 0.8
_SIGKILL: Final = 137
#: A SIGKILL that was recorded longer than this before the end of the grace period has another cause.
_SIGKILL_LAG_S: Final = 2.0


def request_causes(
    scene: Scene, dispensable: Collection[str], graceful: Collection[str]
) -> tuple[list[TrialCause], list[Op]]:
    """Return the causes of the failed requests, and the failures that no cause explains.

    Args:
        dispensable: workloads whose absence did no harm in another trial.
        graceful: workloads whose pods ended without a failed request in another trial.
    """
    workloads = [
        (name, facts)
        for name, facts in scene.workloads().items()
        if _may_serve(scene, name) and (name == scene.subject or name not in dispensable)
    ]
    causes: list[TrialCause] = []
    unexplained: list[Op] = []
    for burst in _bursts(scene.failures):
        found = (
            [cause for name, facts in workloads for cause in _outage_causes(scene, name, facts, burst)]
            or [cause for name, _ in workloads for cause in _failover_causes(scene, name, burst)]
            or list(_end_causes(scene, burst, graceful))
            or [cause for name, facts in workloads for cause in _start_causes(scene, name, facts, burst)]
        )
        causes += found
        unexplained += [] if found else burst
    return causes, unexplained


def _may_serve(scene: Scene, workload: str) -> bool:
    return workload == scene.subject or scene.objects.has_service(workload, scene.fault_ns)


def is_dispensable(scene: Scene, workload: str) -> bool:
    """Report whether the trial shows that the URLs answer without the workload. A rollout or a drain cannot show that,
    because pods that are being deleted may still answer."""
    if scene.fault in ("rollout", "drain"):
        return False
    return not scene.failures and any(outage.seconds >= _DISPENSABLE_S for outage in scene.outages(workload))


def commonest_error(failures: Sequence[Op]) -> str:
    """Return the most frequent error of some failed requests, and their client if it is always the same."""
    return Counter(op.error for op in failures).most_common(1)[0][0] + only_client(op.part for op in failures)


def _bursts(failures: Sequence[Op]) -> list[list[Op]]:
    bursts: list[list[Op]] = []
    until_ns = 0
    for op in failures:
        if not bursts or op.call_ns > until_ns + _BURST_GAP_NS:
            bursts.append([])
        bursts[-1].append(op)
        until_ns = max(until_ns, op.return_ns)
    return bursts


def _failed(failures: Sized) -> str:
    return f"{counted(len(failures), 'request')} failed"


# -- no Ready pod ------------------------------------------------------------------------------------------------------


def _outage_causes(scene: Scene, name: str, facts: RecordedWorkload, burst: Sequence[Op]) -> Iterator[TrialCause]:
    """A pod that is being deleted may still answer for a moment, so a request counts only if it began in the outage."""
    for outage in scene.outages(name):
        sent = Window(outage.begin_ns, outage.end_ns + _LAG_NS)
        if not any(sent.holds(op.call_ns) for op in burst):
            continue
        length = f"{'more than ' * (outage.end_ns == scene.window.end_ns)}{outage.seconds:.1f} s"
        seen = f"no pod was Ready for {length}, and {_failed(burst)}"
        if (cause := _outage_cause(scene, name, facts, seen)) is not None:
            yield cause
        yield from _probe_kills(scene, name, facts)
        # Failures that go on after the outage have a second cause.
        later = [op for op in burst if op.call_ns > outage.end_ns + SECOND]
        if later and (facts.unprobed or not scene.hits_node):
            yield from _start_causes(scene, name, facts, later)
        return


def _outage_cause(scene: Scene, name: str, facts: RecordedWorkload, seen: str) -> TrialCause | None:
    pods = scene.pods_before(name)
    if name.split("/")[1] == "pod":
        return TrialCause("bare-pod", name, seen, "make it the template of a Deployment with spec.replicas: 2")
    if scene.fault == "restore":
        return None
    if scene.fault == "rollout" and facts.strategy == "Recreate":
        seen, change = f"all old pods ended first; {seen}", "spec.strategy.type: RollingUpdate"
        return TrialCause("recreate", name, seen, change, {"strategy": {"type": "RollingUpdate"}})
    if scene.fault == "rollout" and "/deployment/" in name:
        limits = {"maxUnavailable": 0, "maxSurge": 1}
        change, patch = f"spec.strategy.rollingUpdate: {flow(limits)}", {"strategy": {"rollingUpdate": limits}}
        seen = f"maxUnavailable is {facts.max_unavailable} with {facts.replicas} wanted; {seen}"
        return TrialCause("max-unavailable", name, seen, change, patch) if _may_end_all(facts, facts.replicas) else None
    if scene.fault == "rollout" and len(pods) > 1 and _may_end_all(facts, len(pods)):
        patch = {"updateStrategy": {"rollingUpdate": {"maxUnavailable": 1}}}
        return TrialCause("max-unavailable", name, seen, "spec.updateStrategy.rollingUpdate.maxUnavailable: 1", patch)
    all_hit = scene.hits_node and {pod.node for pod in pods} == {scene.subject}
    if all_hit and (cause := lost_with_node(scene, name, facts, seen)) is not None:
        return cause
    if len(pods) == facts.replicas == 1 and name.split("/")[1] not in ("daemonset", "job"):
        return TrialCause("single-replica", name, seen, second_replica(facts), {"replicas": 2})
    return None


def _failover_causes(scene: Scene, name: str, burst: Sequence[Op]) -> Iterator[TrialCause]:
    """Blame a Service that selected only the pod that the fault hit, as that of a database's primary does."""
    pods = scene.pods_before(name)
    for service, selector in scene.objects.selectors(name.partition("/")[0], scene.fault_ns).items():
        is_for_one = any(label.startswith(POD_LABELS) for label in selector)
        if is_for_one or len(pods) < 2 or sum(selector <= set(pod.labels) for pod in pods) != 1:
            continue
        for outage in scene.outages(name, selector):
            if any(Window(outage.begin_ns, outage.end_ns + _LAG_NS).holds(op.call_ns) for op in burst):
                seen = f"the Service {service} had no Ready pod for {outage.seconds:.1f} s, and {_failed(burst)}"
                yield TrialCause("failover", name, seen, "shorten the program's fail-over, and let its clients retry")


def _may_end_all(facts: RecordedWorkload, pods: int) -> bool:
    """A percentage is rounded down. If that gives 0 and the rollout has no surge, one pod may be unavailable."""
    number = facts.max_unavailable.removesuffix("%")
    if not number.isdecimal():
        return False
    allowed = int(number) * pods // 100 if facts.max_unavailable.endswith("%") else int(number)
    return max(allowed, 0 if facts.surges else 1) >= pods


def probe_kills(scene: Scene) -> list[TrialCause]:
    """Return the probes that killed a container which had started since the fault."""
    return [cause for name, facts in scene.workloads().items() for cause in _probe_kills(scene, name, facts)]


def _probe_kills(scene: Scene, name: str, facts: RecordedWorkload) -> Iterator[TrialCause]:
    for pod, at_ns, old, new in scene.changes(name):
        before = pod.at(scene.fault_ns)
        started = before is None or new.restarts > before.restarts
        was_ready = not facts.unprobed and any(s.ready for t, s in pod.states if scene.fault_ns + _LAG_NS < t <= at_ns)
        if new.killed_by and not old.killed_by and started and not was_ready:
            probe = f"{{periodSeconds: 2, failureThreshold: 60}}, with the handler of the {new.killed_by} probe"
            yield TrialCause(
                "probe-kills-start", name, f"the {new.killed_by} probe killed {pod.name} before it answered",
                f"container {facts.container}: startupProbe: {probe}",
            )  # fmt: skip
            return


# -- the end of a container --------------------------------------------------------------------------------------------


def _end_causes(scene: Scene, burst: Sequence[Op], graceful: Collection[str]) -> Iterator[TrialCause]:
    """Blame the ends of containers if nearly all failures were requests in progress that broke at those moments. A
    drain ends several pods at once, so each request counts for the end that was nearest to its failure."""
    workloads = {name: facts for name, facts in scene.workloads().items() if _may_serve(scene, name)}
    ends = [(name, end) for name in workloads for end in scene.ends(name)]
    broken: dict[str, list[PodEnd]] = {}
    for op in burst:
        near = [
            (name in graceful, not _is_requested(op, name), abs(end.ended_ns - op.return_ns), name, n)
            for n, (name, end) in enumerate(ends)
            if _broke_at(op, end, workloads[name])
        ]
        if near:
            name, end = ends[min(near)[-1]]
            broken.setdefault(name, []).append(end)
    if sum(map(len, broken.values())) >= _AT_ENDS_MIN * len(burst):
        yield from (_end_cause(name, workloads[name], own) for name, own in broken.items())


def _is_requested(op: Op, workload: str) -> bool:
    """Report whether the URL's host has the name of the workload, as its Service usually has."""
    return op.key.partition("://")[2].partition("/")[0].partition(":")[0].partition(".")[0] == workload.split("/")[2]


def _end_cause(name: str, facts: RecordedWorkload, ends: Sequence[PodEnd]) -> TrialCause:
    """``ends`` has one entry for each failed request. Older nodes remove a pod without reporting its exit code, so the
    time of the end also shows a SIGKILL."""
    end = ends[0]
    took_s = (end.ended_ns - end.deleted_ns) / SECOND
    seen = f"{_failed(ends)} when {end.pod if len(set(ends)) == 1 else 'its pods'}"
    timed_out = took_s >= facts.grace_s - (_SIGKILL_LAG_S if end.exit_code == _SIGKILL else 0)
    if timed_out or facts.grace_s <= max(1, facts.pre_stop_s):
        grace_s = max(facts.pre_stop_s + 30, 2 * facts.grace_s)
        change = f"{POD_SPEC}.terminationGracePeriodSeconds: {grace_s}"
        if facts.grace_s >= 30:
            change += "; the program must close its connections and exit at SIGTERM"
        seen += f" ended after a grace period of {facts.grace_s} s"
        return TrialCause("short-grace-period", name, seen, change, pod_patch(terminationGracePeriodSeconds=grace_s))
    code = "" if end.exit_code is None else f" with code {end.exit_code}"
    sleep_s = max(5, 2 * facts.pre_stop_s)
    # The API refuses a hook with two handlers, and a sleep that exceeds the grace period.
    has_handler = facts.pre_stop and not facts.pre_stop_s
    hook = f"make lifecycle.preStop last {sleep_s} s" if has_handler else f"lifecycle.preStop.sleep.seconds: {sleep_s}"
    change = f"container {facts.container}: {hook}, and let the program finish its requests at SIGTERM"
    lifecycle = {"preStop": {"sleep": {"seconds": sleep_s}}}
    fields: dict[str, Any] = {"containers": [{"name": facts.container, "lifecycle": lifecycle}]}
    if sleep_s >= facts.grace_s:
        fields["terminationGracePeriodSeconds"] = sleep_s + 30
        change += f"; {POD_SPEC}.terminationGracePeriodSeconds: {sleep_s + 30}"
    seen += f" exited{code}, {took_s:.1f} s after the deletion"
    return TrialCause("dropped-at-sigterm", name, seen, change, {} if has_handler else pod_patch(**fields))


def _broke_at(op: Op, end: PodEnd, facts: RecordedWorkload) -> bool:
    """A pod with a grace period of 0 leaves the API before its process ends. A server may also close its connections
    at SIGTERM, and exit seconds later, and a busy node reports the exit late."""
    was_accepted = op.return_ns - op.call_ns > _LAG_NS and op.error.startswith(("the connection closed", "no gRPC"))
    if was_accepted and end.deleted_ns <= op.return_ns <= end.ended_ns:
        return True
    ended_ns = end.ended_ns + (2 * SECOND if end.exit_code is None and facts.grace_s <= 1 else 0)
    noticed = Window(max(end.deleted_ns, end.ended_ns - _LAG_NS), ended_ns + _LAG_NS)
    return not op.error.startswith("no answer") and op.call_ns <= ended_ns and noticed.holds(op.return_ns)


# -- a Ready pod that cannot answer ------------------------------------------------------------------------------------


def _start_causes(scene: Scene, name: str, facts: RecordedWorkload, burst: Sequence[Op]) -> Iterator[TrialCause]:
    """Blame a pod that was Ready when the failures began, or that restarted after a kill while they went on."""
    first_ns, last_ns = min(op.return_ns for op in burst), burst[-1].call_ns
    for pod, ready_ns in scene.starts(name):
        later = [op for op in burst if op.return_ns >= ready_ns - _LAG_NS]
        failing_s = (last_ns - ready_ns) / SECOND
        begins = ready_ns - _LAG_NS <= first_ns and burst[0].call_ns <= ready_ns + _EARLY_NS
        if not (begins or (scene.fault == "kill" and failing_s >= _EARLY_S_MIN)) or failing_s < -_LAG_NS / SECOND:
            continue
        seen = f"{_failed(later)} ({commonest_error(later)}) after {pod} was Ready"
        if facts.unprobed:
            yield _probe_cause(name, facts, seen)
        elif len(later) >= _EARLY_FAILURES_MIN and failing_s >= _EARLY_S_MIN and not _was_outage(scene, name):
            change = f"container {facts.container}: use a readinessProbe that fails until the program can serve"
            yield TrialCause(
                "early-readiness-probe", name, f"{seen} by its {facts.readiness or 'startup'} probe", change
            )
        else:
            continue
        yield from _probe_kills(scene, name, facts)
        return


def _probe_cause(name: str, facts: RecordedWorkload, seen: str) -> TrialCause:
    """Propose an HTTP probe only for a path that the port is known to answer."""
    port, (scheme, _, path) = facts.port or "PORT", facts.answers.partition(":")
    handler = {"httpGet": {"path": path, "port": port}} if scheme == "http" else {"tcpSocket": {"port": port}}
    probe = {**handler, "periodSeconds": 2}
    patch = pod_patch(containers=[{"name": facts.unprobed, "readinessProbe": probe}]) if facts.port else {}
    change = f"container {facts.unprobed}: readinessProbe: {flow(probe)}"
    return TrialCause("no-readiness-probe", name, seen, change, patch)


def _was_outage(scene: Scene, name: str) -> bool:
    """After an outage of another workload, failures cannot be told from those of an early probe."""
    return any(scene.outages(other) for other in scene.workloads() if other != name)
