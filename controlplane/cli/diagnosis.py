"""Finds problems of a cluster in the status that its replicas report. For each cause there is one sentence that says
what to do. ``qd status`` collects the answers and prints the result."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from controlplane.pb.quarterdeck.v1 import operator_pb2

__all__ = ["ReplicaAnswer", "diagnose"]

#: Smaller clock differences do no harm. Besides, a busy machine answers late, which looks like a difference.
_CLOCK_S = 2.0
#: If a replica is further behind the end of the log than this, it is still catching up.
_BEHIND_ENTRIES = 200
#: Words in error messages about TLS.
_CERTIFICATES = ("handshake", "certificate", "ssl")


@dataclass(frozen=True, slots=True)
class ReplicaAnswer:
    """The answer of one replica.

    Attributes:
        status: the replica's status. None: its client port does not answer.
        clock_s: how far the replica's clock is ahead of this machine's clock.
        error: why the replica did not answer.
        closed: the problem that its HTTP port reports instead, such as a full disk. Empty: there is none.
    """

    name: str
    status: operator_pb2.StatusResponse | None
    clock_s: float = 0.0
    error: str = ""
    closed: str = ""


def diagnose(replicas: Sequence[ReplicaAnswer], leader: str | None) -> list[str]:
    """Return a sentence for each known problem, the most serious first."""
    heard = {r.name: r.status for r in replicas if r.status is not None}
    found = [
        *_silent(replicas),
        *_catching_up(replicas, heard),
        *_strangers(heard),
        *(_leaderless(replicas, heard) if leader is None else ()),
        *_unlinked(heard),
        *_said(heard),
        *_clocks([r for r in replicas if r.status is not None]),
        *_unarchived(heard, leader),
    ]
    return list(dict.fromkeys(found))


def _silent(replicas: Sequence[ReplicaAnswer]) -> Iterator[str]:
    for replica in replicas:
        if replica.status is None and replica.closed:
            yield f"{replica.name} is {replica.closed}"
        elif replica.status is None and any(word in replica.error.lower() for word in _CERTIFICATES):
            yield (
                f"{replica.name} refuses our certificate, or we refuse its certificate. Run `qd certs show`, and "
                f"compare the clocks (date) of both machines: {replica.error}"
            )


def _catching_up(replicas: Sequence[ReplicaAnswer], heard: Mapping[str, operator_pb2.StatusResponse]) -> Iterator[str]:
    """Describe the replicas that take part in the log but do not serve yet, or have many entries to apply."""
    # Replicas of older versions do not report which members they can reach.
    telling = [status for status in heard.values() if status.wall_ms]
    reached = [{m.name for m in status.members if not m.unreached} for status in telling]
    linked = set.intersection(*reached) if reached else set()
    end = max((status.commit_index for status in heard.values()), default=0)
    for replica in replicas:
        if replica.status is None and not replica.closed and replica.name in linked:
            yield (
                f"{replica.name} has started and counts for the majority, but does not serve clients yet, because "
                "it is loading its state; its log shows the progress"
            )
        elif replica.status is not None and end - replica.status.applied_index > _BEHIND_ENTRIES:
            applied = replica.status.applied_index
            yield (
                f"{replica.name} is catching up: it has applied {applied:,} of {end:,} log entries "
                f"({applied / end:.0%})"
            )


def _strangers(heard: Mapping[str, operator_pb2.StatusResponse]) -> Iterator[str]:
    """Describe replicas that belong to another founding of the cluster. They never form a quorum with the others."""
    clusters: defaultdict[int, list[str]] = defaultdict(list)
    for name, status in heard.items():
        clusters[status.cluster_id].append(name)
    if len(clusters) < 2:
        return
    most = max(clusters.values(), key=len)
    for names in clusters.values():
        if names is not most:
            yield (
                f"{_and(names)} {'is' if len(names) == 1 else 'are'} not in the same cluster as {_and(most)}. The "
                "first start used another --cluster-token or other names in --initial-cluster, and later starts "
                "cannot change that. Stop the wrong replicas, empty their data directories, and start them with "
                "the settings of the others"
            )


def _leaderless(replicas: Sequence[ReplicaAnswer], heard: Mapping[str, operator_pb2.StatusResponse]) -> Iterator[str]:
    members = [m for status in [*heard.values()][:1] for m in status.members]
    voters = [m.name or f"{m.id:x}" for m in members if not m.learner] or [r.name for r in replicas]
    absent = [name for name in voters if name not in heard]
    needed = len(voters) // 2 + 1
    if len(voters) - len(absent) < needed:
        yield (
            f"no majority: {len(voters) - len(absent)} of {len(voters)} members answer, but writes need {needed}. "
            f"Start {_and(absent)} again, with their data directories. If they run at new addresses, see "
            "`qd join --help`. Only if a majority is lost for good: stop "
            "the other replicas; `qd recover --data-dir DIR` then shows what can be recovered"
        )
    else:
        yield "a majority answers, but has no leader. An election takes a second or two: try again"


def _unlinked(heard: Mapping[str, operator_pb2.StatusResponse]) -> Iterator[str]:
    for name, status in heard.items():
        for member in status.members:
            # Other sentences describe members that do not answer at all or belong to another cluster.
            other = heard.get(member.name)
            if member.unreached and other is not None and other.cluster_id == status.cluster_id:
                yield f"{name} cannot connect to {member.name}: {member.unreached}"


def _said(heard: Mapping[str, operator_pb2.StatusResponse]) -> Iterator[str]:
    by: defaultdict[str, list[str]] = defaultdict(list)
    for name, status in heard.items():
        for problem in status.problems:
            by[problem].append(name)
    for problem, names in by.items():
        yield f"{_and(names)}: {problem}"


def _clocks(replicas: Sequence[ReplicaAnswer]) -> Iterator[str]:
    """Describe the clocks that differ much from the median. This machine's clock is included, because it may be the
    wrong one."""
    known = {r.name: r.clock_s for r in replicas if r.status is not None and r.status.wall_ms}
    clocks = {**known, "this machine": 0.0}
    middle = sorted(clocks.values())[len(clocks) // 2]
    for name, ahead_s in clocks.items() if known else ():
        if abs(ahead_s - middle) > _CLOCK_S:
            yield (
                f"the clock of {name} is {abs(ahead_s - middle):.0f} s {'ahead' if ahead_s > middle else 'behind'}. "
                "This affects certificates, timestamps and restores to a time. Set the clock (timedatectl set-ntp "
                "true)"
            )


def _unarchived(heard: Mapping[str, operator_pb2.StatusResponse], leader: str | None) -> Iterator[str]:
    archiving = [name for name, status in heard.items() if status.archives]
    if leader in heard and archiving and leader not in archiving:
        yield (
            f"nothing is archived: the leader {leader} was started without --archive, but {_and(archiving)} "
            f"{'has' if len(archiving) == 1 else 'have'} it. Restart {leader} with the same --archive, or run `qd "
            "leader move`"
        )


def _and(names: Sequence[str]) -> str:
    return names[0] if len(names) == 1 else f"{', '.join(names[:-1])} and {names[-1]}"
