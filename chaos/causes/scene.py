"""The evidence of one trial: its fault, its failed requests, and what happened to the pods meanwhile."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from chaos.history import Mark, Op
from chaos.judge.availability import Window
from chaos.judge.objects import Life, Objects, RecordedPod, RecordedWorkload
from controlplane.kube.encoding.values import at

__all__ = ["SECOND", "PodEnd", "Scene"]

SECOND: Final = 1_000_000_000


@dataclass(frozen=True, slots=True)
class PodEnd:
    """A deleted pod whose container ended. The API shows the end a moment after the process has exited. ``exit_code``
    is None if the pod was removed before its node reported the end."""

    pod: str
    deleted_ns: int
    ended_ns: int
    exit_code: int | None


@dataclass(frozen=True, slots=True)
class Scene:
    """One trial in which a fault was injected.

    Attributes:
        fault: ``kill``, ``rollout``, ``drain``, ``unplug`` or ``restore``.
        subject: the workload, the node or the namespace that the fault hit.
        failures: the failed requests that ended after the fault, in the order of their start.
    """

    fault: str
    subject: str
    window: Window
    marks: Sequence[Mark]
    failures: Sequence[Op]
    objects: Objects

    def mark(self, name: str) -> Mark | None:
        """Return the first mark of this name."""
        return next((mark for mark in self.marks if mark.name == name), None)

    @property
    def fault_ns(self) -> int:
        """The time of the fault."""
        return mark.at_ns if (mark := self.mark("fault")) else self.window.begin_ns

    @property
    def healed_ns(self) -> int:
        """The time at which the fault was undone, or the end of the trial."""
        return mark.at_ns if (mark := self.mark("healed")) else self.window.end_ns

    @property
    def is_checked(self) -> bool:
        """Whether the user's check follows the fault."""
        return bool(at(begin.detail, "app", "checked")) if (begin := self.mark("begin")) else False

    @property
    def has_passed_check(self) -> bool:
        """Whether the trial ran to its end, and so through the check, without a deviation."""
        return self.mark("observed") is not None and self.mark("deviated") is None

    @property
    def hits_node(self) -> bool:
        """Whether the subject is a node."""
        return self.fault in ("drain", "unplug")

    def workloads(self) -> dict[str, RecordedWorkload]:
        """Return the workloads whose pods the fault hit, with their facts from before the fault."""
        names = {
            state.workload
            for pod in self.objects.pods
            if (state := pod.at(self.fault_ns)) is not None
            and not state.ended
            and self.subject in (state.workload, state.node, pod.namespace if self.fault == "restore" else None)
        }
        return {name: facts for name in sorted(names) if (facts := self.objects.workload(name, self.fault_ns))}

    def pods_before(self, workload: str) -> list[RecordedPod]:
        """Return the Ready pods that the workload had at the fault."""
        states = (pod.at(self.fault_ns) for pod in self.objects.pods_of(workload))
        return [state for state in states if state is not None and state.ready and not state.deleting]

    def changes(self, workload: str) -> Iterator[tuple[Life[RecordedPod], int, RecordedPod, RecordedPod]]:
        """Yield (pod, time, old state, new state) for each change of the workload's pods since the fault."""
        for pod in self.objects.pods_of(workload):
            for (_, old), (at_ns, new) in pairwise([(0, RecordedPod()), *pod.states]):
                if self.fault_ns <= at_ns <= self.window.end_ns:
                    yield pod, at_ns, old, new

    def outages(self, workload: str, labels: Collection[str] = ()) -> list[Window]:
        """Return the periods since the fault in which no pod of the workload with these labels could get a request."""
        pods, end_ns = self.objects.pods_of(workload), self.window.end_ns
        moments = {at_ns for _, at_ns, _, _ in self.changes(workload)} | {pod.gone_ns or 0 for pod in pods}
        moments = {at_ns for at_ns in moments | {self.fault_ns, self.healed_ns} if self.fault_ns <= at_ns < end_ns}
        found: list[Window] = []
        for begin_ns, until_ns in pairwise([*sorted(moments), end_ns]):
            if not any(self._serves(pod, begin_ns, labels) for pod in pods):
                continues = found and found[-1].end_ns == begin_ns
                found.append(Window(found.pop().begin_ns if continues else begin_ns, until_ns))
        return found

    def _serves(self, pod: Life[RecordedPod], at_ns: int, labels: Collection[str]) -> bool:
        """The API shows the end of a killed pod late, so the fault's own time counts for its victims."""
        state, before = pod.at(at_ns), pod.at(self.fault_ns)
        if state is None or not state.ready or state.deleting or set(labels) - set(state.labels):
            return False
        if self.fault == "unplug" and state.node == self.subject:
            return at_ns >= self.healed_ns
        return not (self._is_victim(pod) and before is not None and state.restarts == before.restarts)

    def _is_victim(self, pod: Life[RecordedPod]) -> bool:
        mark = self.mark("fault")
        victims = (mark.detail.get("victims") or ()) if mark and self.fault == "kill" else ()
        return any(pod.name in str(victim).split("/")[1:] for victim in victims)

    def starts(self, workload: str) -> list[tuple[str, int]]:
        """Return (pod, time) for each moment since the fault at which a new or restarted container became Ready."""
        found = []
        for pod, at_ns, old, new in self.changes(workload):
            before = pod.at(self.fault_ns)
            is_new = before is None or new.restarts > before.restarts
            if is_new and new.ready and (not old.ready or new.restarts > old.restarts):
                found.append((pod.name, at_ns))
        return sorted(found, key=lambda start: start[1])

    def ends(self, workload: str) -> list[PodEnd]:
        """Return the ends of the workload's pods that were deleted since the fault, except on an unplugged node."""
        found = []
        for pod in self.objects.pods_of(workload):
            before = pod.at(self.fault_ns)
            if before is None or before.deleting or (self.fault == "unplug" and before.node == self.subject):
                continue
            deleted_ns = next((at_ns for at_ns, state in pod.states if state.deleting), pod.gone_ns)
            exits = ((at_ns, state.exit_code) for at_ns, state in pod.states if state.deleting and state.ended)
            ended_ns, exit_code = next(exits, (pod.gone_ns, None))
            if deleted_ns is not None and ended_ns is not None and self.window.holds(deleted_ns):
                found.append(PodEnd(pod.name, deleted_ns, ended_ns, exit_code))
        return found
