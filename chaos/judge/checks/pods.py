"""The guarantees of a Deployment while it is scaled and updated under faults: never more pods than wanted plus the
surge, no pod on two nodes, and finally the wanted number of pods.

The rules use the processes on the machines, not the state in the API. A pod does not count if the API reports that it
is being deleted or lost. That is normal on a node that is considered dead, because the pod's replacement must start.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from chaos.history import History, Mark, NodeSeen, PodSeen, ProcessSeen
from chaos.judge.findings import Finding, judge

__all__ = [
    "EVICTED_AFTER_S",
    "LATE_S",
    "RULE",
    "SILENT_S",
    "TimeSpan",
    "check_evictions",
    "check_pods",
    "pauses",
    "reasons",
]

#: Time until a smaller replica count has taken effect, including the reaction of controllers and agents and the polling
#: interval of 0.1 s.
_SHRINK_NS: Final = 10_000_000_000


def check_pods(history: History) -> list[Finding]:
    """Check all Deployments. Return nothing if the load changed none."""
    wanted = [mark for mark in history.marks if mark.act == "deploy" and mark.name == "wanted"]
    if not wanted:
        return []
    names = {str(mark.detail["workload"]) for mark in wanted if "workload" in mark.detail}
    pods = [seen for seen in history.pods if not names or seen.workload in names]
    return [_not_too_many(pods, history.processes, wanted), _one_place(history.processes), _settled(history, pods)]


def _not_too_many(pods: Sequence[PodSeen], processes: Sequence[ProcessSeen], wanted: Sequence[Mark]) -> Finding:
    """Check at every moment the number of pods with processes, except pods that are being deleted. It must not exceed
    the recently wanted number plus the surge."""
    moments: list[PodSeen | ProcessSeen] = sorted([*pods, *processes], key=lambda seen: seen.at_ns)
    wanted = sorted(wanted, key=lambda mark: mark.at_ns)
    wanted_ns = [mark.at_ns for mark in wanted]
    running: defaultdict[str, set[str]] = defaultdict(set)
    going: set[str] = set()
    counting: set[str] = set()
    checked = 0
    broken: list[str] = []
    for at, seen in enumerate(moments):
        if isinstance(seen, PodSeen):
            if seen.deleting or seen.gone:
                going.add(seen.uid)
            else:
                going.discard(seen.uid)  # a lost pod has returned
        elif seen.running:
            running[seen.uid].add(seen.node)
        else:
            running[seen.uid].discard(seen.node)
        if running[seen.uid] and seen.uid not in going:
            counting.add(seen.uid)
        else:
            counting.discard(seen.uid)
        if at + 1 < len(moments) and moments[at + 1].at_ns == seen.at_ns:
            continue  # observations with the same time belong together and are judged only as a whole
        count = len(counting)
        # The largest number that was wanted within the time that a change may take, plus the surge.
        first, last = bisect_left(wanted_ns, seen.at_ns - _SHRINK_NS), bisect_right(wanted_ns, seen.at_ns)
        lately = wanted[max(0, first - 1) : last] or wanted[:1]
        allowed = max(int(mark.detail["replicas"]) + int(mark.detail["surge"]) for mark in lately)
        checked += 1
        if count > allowed:
            broken.append(f"{count} pods ran at {seen.at_ns / 1e9:.3f} s, allowed are {allowed}")
    return judge("deployments: never more pods than wanted and the surge", checked, broken)


def _one_place(processes: Sequence[ProcessSeen]) -> Finding:
    running: defaultdict[str, set[str]] = defaultdict(set)
    broken = []
    for seen in sorted(processes, key=lambda seen: (seen.at_ns, seen.running)):
        if not seen.running:
            running[seen.uid].discard(seen.node)
            continue
        running[seen.uid].add(seen.node)
        if len(running[seen.uid]) > 1:
            broken.append(
                f"pod {seen.uid} ran on {' and '.join(sorted(running[seen.uid]))} at {seen.at_ns / 1e9:.3f} s"
            )
    return judge("deployments: no pod in two places", len(running), broken)


def _settled(history: History, pods: Sequence[PodSeen]) -> Finding:
    settled = [mark.detail for mark in history.marks if mark.act == "deploy" and mark.name == "settled"]
    broken = [
        f"{found['ready']} of {found['wanted']} pods Ready" for found in settled if found.get("settled_s") is None
    ]
    restarts = sum({seen.uid: seen.restarts for seen in pods if not seen.gone}.values())
    took = [float(found["settled_s"]) for found in settled if found.get("settled_s") is not None]
    said = [f"{took[-1]:.2f} s after the load ended"] if took else []
    said += [f"{restarts} containers restarted"] if restarts else []
    return judge("deployments: as wanted in the end", len(settled), broken, note="; ".join(said))


# -- evictions ---------------------------------------------------------------------------------------------------------
# Pods may only be evicted if their node was unavailable for long enough. The check compares three independent records:
# when each agent had a session (asked directly, from outside the cluster), when the API reported a node as given up (by
# the taint that evicts pods), and which pods were deleted. An eviction is false if the agent was available all the
# time, or was away for less time than the control plane must wait. In doubt a node counts as away, because a missing
# answer does not prove a false eviction.


RULE: Final = "no pod evicted from a node that was there, or came back in time"
#: Shortest time after which a node may be given up. It is the time in which a broken session can be reopened, plus the
#: time for which the node is only suspect.
EVICTED_AFTER_S: Final = 2.0
#: The same for a paused agent, whose session is not broken. It is the time in which heartbeats may be missed, plus the
#: time for which the node is only suspect, minus the time since the last heartbeat before the pause.
SILENT_S: Final = 3.5
#: Delay until polling notices the start or the end of a pause.
_SEEN_S: Final = 1.5
#: Longest delay between an absence and the resulting decision about the node. A new leader must first listen for
#: agents, and the watch that observes the API may have lost its replica.
LATE_S: Final = 6.0


#: Faults after which a node may be given up at once, or although its agent is available. The first group breaks links;
#: the mark lists the nodes that are completely cut off. In the second group, agents leave the cluster deliberately.
_CUTS: Final = frozenset({"partition", "flapping"})
_GOODBYES: Final = frozenset({"stop", "node-add"})
#: A restored state is old, and may report any node as dead.
_RESTORES: Final = "lose-control-plane"
_EVERYBODY: Final = "*"


@dataclass(frozen=True, slots=True)
class TimeSpan:
    """A period of time, in ns of the history's clock."""

    begin_ns: int
    end_ns: int

    @property
    def seconds(self) -> float:
        return (self.end_ns - self.begin_ns) / 1e9


def reasons(active: Iterable[tuple[Mark, int]]) -> dict[str, list[TimeSpan]]:
    """Return node (``*``: all nodes) -> the periods in which the node could be given up for another reason than its
    absence. ``active`` has the mark of each fault and the time at which the fault was undone."""
    found: dict[str, list[TimeSpan]] = {}
    for mark, healed_ns in active:
        kind = mark.detail.get("fault")
        nodes: Sequence[str] = ()
        if kind == _RESTORES:
            nodes = (_EVERYBODY,)
        elif kind in _GOODBYES:
            nodes = mark.detail.get("victims", ())
        elif kind in _CUTS:
            nodes = mark.detail.get("excused", ())
        for name in nodes:
            found.setdefault(name, []).append(TimeSpan(mark.at_ns, healed_ns))
    return found


def pauses(active: Iterable[tuple[Mark, int]]) -> dict[str, list[TimeSpan]]:
    """Return node -> the periods in which its agent was paused and no other fault affected the node."""
    hits = [(mark, TimeSpan(mark.at_ns, healed_ns)) for mark, healed_ns in active]
    found: dict[str, list[TimeSpan]] = {}
    for mark, span in hits:
        for name in mark.detail.get("victims", ()) if mark.detail.get("fault") == "pause" else ():
            others = (at for other, at in hits if other is not mark and name in other.detail.get("victims", ()))
            if not any(at.begin_ns <= span.end_ns and span.begin_ns <= at.end_ns for at in others):
                found.setdefault(name, []).append(span)
    return found


def check_evictions(
    nodes: Sequence[NodeSeen],
    pods: Sequence[PodSeen],
    had_reason: Mapping[str, Sequence[TimeSpan]],
    paused: Mapping[str, Sequence[TimeSpan]],
    *,
    begin_ns: int,
    end_ns: int,
) -> Finding | None:
    """Check all evictions in this period. Return None if the nodes were not observed."""
    if not nodes:
        return None
    names = sorted({seen.node for seen in nodes})
    broken: list[str] = []
    given_up = evicted = 0
    short: list[float] = []
    for name in names:
        mine = sorted((seen for seen in nodes if seen.node == name), key=lambda seen: seen.at_ns)
        away = list(_spans(mine, end_ns, lambda seen: not seen.heard, lambda seen: seen.since_ns or seen.at_ns))
        condemned = list(_spans(mine, end_ns, lambda seen: seen.condemned, lambda seen: seen.at_ns))
        waits = [(span, _patience(span, paused.get(name, ()))) for span in away]
        short += [
            span.seconds
            for span, wait_s in waits
            if begin_ns <= span.begin_ns and span.end_ns < end_ns and span.seconds < wait_s
        ]
        excuses = [*had_reason.get(name, ()), *had_reason.get(_EVERYBODY, ())]
        for span in condemned:
            gone = len(_gone(name, span, pods)) if begin_ns <= span.begin_ns <= end_ns else 0
            if not gone:
                continue
            given_up, evicted = given_up + 1, evicted + gone
            about = [
                (TimeSpan(each.begin_ns, min(each.end_ns, span.begin_ns)).seconds, wait_s)
                for each, wait_s in waits
                if _about(each, span.begin_ns)
            ]
            right = any(away_s >= wait_s for away_s, wait_s in about)
            if not right and not any(_about(excuse, span.begin_ns) for excuse in excuses):
                away_s, wait_s = max(about, default=(0.0, EVICTED_AFTER_S))
                broken.append(
                    f"{gone} pods of {name}, which was given up at {span.begin_ns / 1e9:.3f} s: it had been away for "
                    f"{away_s:.1f} s at most, and {wait_s:g} s are waited for"
                )
    said = [f"{evicted} pods of {given_up} nodes that were given up evicted"] if given_up and not broken else []
    if short:
        said.append(f"{len(short)} shorter absences, the longest {max(short):.1f} s")
    return judge(RULE, len(names), broken, note="; ".join(said))


def _spans(
    seen: Iterable[NodeSeen], end_ns: int, holds: Callable[[NodeSeen], bool], begin: Callable[[NodeSeen], int]
) -> Iterable[TimeSpan]:
    """Return the periods in which the condition held. A node counts as away from the last time that it was available
    until it is available again."""
    since: int | None = None
    for each in seen:
        if holds(each) and since is None:
            since = begin(each)
        elif not holds(each) and since is not None:
            yield TimeSpan(since, each.at_ns)
            since = None
    if since is not None:
        yield TimeSpan(since, end_ns)


def _about(span: TimeSpan, at_ns: int) -> bool:
    """Report whether a decision at ``at_ns`` can be a result of this absence."""
    return span.begin_ns < at_ns and span.end_ns >= at_ns - LATE_S * 1e9


def _patience(span: TimeSpan, paused: Iterable[TimeSpan]) -> float:
    """Return how many seconds the control plane must wait for a node with this kind of absence."""
    seen_ns = _SEEN_S * 1e9
    silent = any(each.begin_ns - seen_ns <= span.begin_ns and span.end_ns <= each.end_ns + seen_ns for each in paused)
    return SILENT_S if silent else EVICTED_AFTER_S


def _gone(node: str, span: TimeSpan, pods: Iterable[PodSeen]) -> set[str]:
    """Return the pods of the node that were deleted, or started to be deleted, while the node was given up."""
    where = {pod.uid: pod.node for pod in pods if pod.node}
    return {
        pod.uid
        for pod in pods
        if where.get(pod.uid) == node
        and (pod.gone or pod.deleting)
        and span.begin_ns - LATE_S * 1e9 <= pod.at_ns <= span.end_ns + LATE_S * 1e9
    }
