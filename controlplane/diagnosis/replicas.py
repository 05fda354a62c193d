"""Finds problems in the statuses that replicas report."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from controlplane.base.releases import WAY_FORWARD
from controlplane.diagnosis.data_at_risk import BEHIND_S
from controlplane.diagnosis.finding import ClusterFinding, listed
from controlplane.pb.quarterdeck.v1.operator_pb2 import CallerLoad, StatusResponse

__all__ = ["ReplicaAnswer", "busiest_callers", "is_noisy", "of_one_replica", "of_replicas", "too_old"]

#: Smaller clock differences do no harm. Besides, a busy machine answers late, which looks like a difference.
_CLOCK_S: Final = 2.0
#: If a replica is further behind the end of the log than this, it is still catching up.
_BEHIND_ENTRIES: Final = 200
_NOISY_MAX: Final = 3
#: A caller is noisy above this many refusals a second. A replica that stalls for a quarter of a request's timeout also
#: refuses the request of a quiet caller, which then repeats it.
_REFUSALS_PER_S: Final = 0.5
#: Words in error messages about TLS.
_CERTIFICATES: Final = ("handshake", "certificate", "ssl")
_RESTART: Final = "Start it again with its data directory (`qd server`, or `systemctl start quarterdeck`)"

_Heard = Mapping[str, StatusResponse]


@dataclass(frozen=True, slots=True)
class ReplicaAnswer:
    """The answer of one replica.

    Attributes:
        status: the replica's status. None: its client port does not answer.
        clock_s: how far the replica's clock is ahead of this machine's clock.
        error: why the replica did not answer.
        closed: the problem that its HTTP port reports instead, such as a full disk. Empty: there is none.
        heard_ms: when a silent replica last answered, by the wall clock. None: unknown.
        symptom: the result of ``symptoms.symptom_of``.
    """

    name: str
    status: StatusResponse | None
    clock_s: float = 0.0
    error: str = ""
    closed: str = ""
    heard_ms: int | None = None
    symptom: str = ""


def of_replicas(
    replicas: Sequence[ReplicaAnswer], leader: str | None, known: Mapping[str, tuple[str, str]]
) -> list[ClusterFinding]:
    """Return the problems that the answers of all replicas show.

    Args:
        known: name → state and remedy, for processes that are known to be stopped or frozen.
    """
    heard = {r.name: r.status for r in replicas if r.status is not None}
    leaderless = list(_leaderless(replicas, heard)) if replicas and leader is None else []
    has_majority = all(one.cause != "no_majority" for one in leaderless)
    effect = "the cluster survives one failure less" if has_majority else "the cluster has no majority"
    blocking = [
        *leaderless,
        *_silent(replicas, heard, known, effect),
        *_catching_up(heard),
        *_strangers(heard),
        *_unlinked(heard),
        *_clocks([r for r in replicas if r.status is not None]),
    ]
    found = [*(replace(one, blocks_upgrade=True) for one in blocking), *_reported(heard), *_noisy(heard.values())]
    found += _unarchived(heard, leader)  # an upgrade may be what gives the leader its archive
    found += [one for status in heard.values() for one in _of_status(status)]
    return list(dict.fromkeys(found))


def of_one_replica(status: StatusResponse) -> list[ClusterFinding]:
    """Return the problems that one replica can see without the statuses of the others. It cannot tell a cut link from a
    dead peer, so it reports neither."""
    heard = {status.name: status}
    found = [*_catching_up(heard), *_reported(heard), *_noisy([status]), *_of_status(status)]
    found += [too_old(member.unreached) for member in status.members if member.unreached.endswith(WAY_FORWARD)]
    return found if status.leader else [_NO_LEADER, *found]


# -- replicas that do not answer or do not agree ----------------------------------------------------------------------

_NO_LEADER: Final = ClusterFinding(
    "no_leader",
    "a majority answers, but has no leader",
    "An election takes a second or two: try again. If this lasts, check the network between the replicas",
    critical=True,
)


def _leaderless(replicas: Sequence[ReplicaAnswer], heard: _Heard) -> Iterator[ClusterFinding]:
    if any(status.store_members for status in heard.values()):
        what = "no replica is elected in the etcd cluster, so controllers and scheduler do not run"
        yield replace(_NO_LEADER, what=what, remedy="An election takes some seconds. If this lasts, check etcd")
        return
    members = [m for status in [*heard.values()][:1] for m in status.members]
    voters = [m.name or f"{m.id:x}" for m in members if not m.learner] or [r.name for r in replicas]
    absent = [name for name in voters if name not in heard]
    needed = len(voters) // 2 + 1
    if len(voters) - len(absent) >= needed:
        yield _NO_LEADER
    else:
        yield ClusterFinding(
            "no_majority",
            f"no majority: {len(voters) - len(absent)} of {len(voters)} members answer, but writes need {needed}; "
            "running pods continue, but a machine that restarts runs only stateless pods until the majority is back",
            f"Start {listed(absent)} again, with their data directories. If they run at new addresses, see "
            "`qd join --help`. Only if a majority is lost for good: stop the other replicas; `qd recover --data-dir "
            "DIR` then shows what can be recovered. If no replica has its data, restore a backup",
            critical=True,
        )


def _silent(
    replicas: Sequence[ReplicaAnswer], heard: _Heard, known: Mapping[str, tuple[str, str]], effect: str
) -> Iterator[ClusterFinding]:
    # Replicas on an etcd cluster do not report which members they can reach.
    telling = [status for status in heard.values() if status.wall_ms and not status.store_members]
    reached = [{m.name for m in status.members if not m.unreached} for status in telling]
    linked = set.intersection(*reached) if reached else set()
    for replica in replicas:
        if replica.status is None:
            found = _why_silent(replica, replica.name in linked, known, effect)
            yield replace(found, since_ms=replica.heard_ms).with_symptom("" if replica.closed else replica.symptom)


def _why_silent(
    replica: ReplicaAnswer, is_linked: bool, known: Mapping[str, tuple[str, str]], effect: str
) -> ClusterFinding:
    name = replica.name
    about = f"Replica {name}"
    if name in known:
        state, remedy = known[name]
        return ClusterFinding("replica_down", effect, remedy, about, state)
    if replica.closed:
        remedy = "Free space on that disk, or repair it; the replica then opens by itself"
        return ClusterFinding("disk_refuses", f"{name} is {replica.closed}", remedy, critical=True)
    # A handshake times out if the network drops large packets.
    if any(word in replica.error.lower() for word in _CERTIFICATES) and "timed out" not in replica.error:
        return ClusterFinding(
            "replica_down",
            f"{name} refuses our certificate, or we refuse its certificate: {replica.error}",
            "Run `qd certs show`, and compare the clocks (date) of both machines",
        )
    if is_linked:
        return ClusterFinding(
            "replica_down",
            f"{name} has started and counts for the majority, but does not serve clients yet",
            "If it is loading its state, its log shows the progress. Otherwise it hangs, or a firewall blocks its "
            "client port",
        )
    remedy = (
        f"{_RESTART}, or check its network. If its data is lost or damaged, run `qd token create --replica`, and on "
        f"{name} `qd join ADDRESS --token TOKEN --rejoin`; in a manual setup, use `qd member remove` and `add`"
    )
    return ClusterFinding("replica_down", effect, remedy, about, "does not answer")


def _catching_up(heard: _Heard) -> Iterator[ClusterFinding]:
    # On an etcd cluster, the indexes are only the newest revisions that the replicas have seen.
    logged = {name: status for name, status in heard.items() if not status.store_members}
    end = max((status.commit_index for status in logged.values()), default=0)
    for name, status in logged.items():
        if end - (applied := status.applied_index) > _BEHIND_ENTRIES:
            yield ClusterFinding(
                "replica_behind",
                f"{name} is catching up: it has applied {applied:,} of {end:,} log entries ({applied / end:.0%})",
                "If it makes no progress, check its disk, processor and network",
                kind="Replica",
                name=name,
            )


def _strangers(heard: _Heard) -> Iterator[ClusterFinding]:
    """Describe replicas that belong to another founding of the cluster. They never form a quorum with the others."""
    clusters: defaultdict[int, list[str]] = defaultdict(list)
    for name, status in heard.items():
        if status.cluster_id or not status.store_members:  # otherwise, it has not reached etcd yet
            clusters[status.cluster_id].append(name)
    if len(clusters) < 2:
        return
    most = max(clusters.values(), key=len)
    for names in clusters.values():
        if names is not most:
            yield ClusterFinding(
                "other_cluster",
                f"{listed(names)} {'is' if len(names) == 1 else 'are'} not in the same cluster as {listed(most)}. The "
                "first start used another --cluster-token or other names in --initial-cluster, and later starts "
                "cannot change that",
                "Find out which replicas have your data, because they may be the minority. Stop the others, move their "
                "data directories aside, and start them with the settings of the right ones",
            )


def _unlinked(heard: _Heard) -> Iterator[ClusterFinding]:
    for name, status in heard.items():
        for member in status.members:
            # Other findings describe members that do not answer at all or belong to another cluster.
            other = heard.get(member.name)
            if member.unreached and other is not None and other.cluster_id == status.cluster_id:
                yield _link_down(name, member.name, member.unreached)


def too_old(why: str) -> ClusterFinding:
    """Return the finding for a refusal of ``base.releases``."""
    return ClusterFinding("release_too_old", why.removesuffix(f". {WAY_FORWARD}"), WAY_FORWARD, blocks_upgrade=True)


def _link_down(name: str, other: str, why: str) -> ClusterFinding:
    if why.endswith(WAY_FORWARD):
        return too_old(why)
    remedy = f"Check the network between them, and that no firewall blocks the peer port of {other}"
    return ClusterFinding("link_down", f"{name} cannot connect to {other}: {why}", remedy)


def _clocks(replicas: Sequence[ReplicaAnswer]) -> Iterator[ClusterFinding]:
    """Describe the clocks that differ much from the median. This machine's clock is included, because it may be the
    wrong one."""
    known = {r.name: r.clock_s for r in replicas if r.status is not None and r.status.wall_ms}
    clocks = {**known, "this machine": 0.0}
    middle = sorted(clocks.values())[len(clocks) // 2]
    for name, ahead_s in clocks.items() if known else ():
        if abs(ahead_s - middle) > _CLOCK_S:
            yield ClusterFinding(
                "clock_off",
                f"the clock of {name} is {abs(ahead_s - middle):.0f} s {'ahead' if ahead_s > middle else 'behind'}. "
                "This affects certificates, timestamps and restores to a time",
                "Set the clock (timedatectl set-ntp true)",
            )


def _unarchived(heard: _Heard, leader: str | None) -> Iterator[ClusterFinding]:
    archiving = [name for name, status in heard.items() if status.archives]
    if leader in heard and archiving and leader not in archiving:
        yield ClusterFinding(
            "leader_does_not_archive",
            f"nothing is archived: the leader {leader} was started without --archive, but {listed(archiving)} "
            f"{'has' if len(archiving) == 1 else 'have'} it",
            f"Restart {leader} with the same --archive, or run `qd leader move`",
            critical=True,
        )


# -- what replicas say about themselves -------------------------------------------------------------------------------


def _reported(heard: _Heard) -> Iterator[ClusterFinding]:
    """Yield the findings that the replicas have made. ``problems`` has texts that contain their remedies."""
    by: defaultdict[str, list[str]] = defaultdict(list)
    for name, status in heard.items():
        yield from map(ClusterFinding.from_message, status.findings)
        for problem in status.problems:
            by[problem].append(name)
    for problem, names in by.items():
        yield ClusterFinding("replica_problem", f"{listed(names)}: {problem}", "", blocks_upgrade=True)


def _of_status(status: StatusResponse) -> Iterator[ClusterFinding]:
    name = status.name
    if status.manager == "down":
        yield ClusterFinding(
            "manager_down",
            f"the manager process of {name} has ended or hangs, so it cannot run controllers and scheduler",
            f"{name} starts a new one. If this lasts, its log has the reason (event=manager_ended)",
            kind="Replica",
            name=name,
        )
    if not status.non_voting and any(member.learner for member in status.members if member.name == name):
        what = f"{name} is a learner: it does not vote, so it adds no safety"
        remedy = f"When it has caught up, run `qd member promote {name}`"
        yield ClusterFinding("learner", what, remedy, kind="Replica", name=name)
    if status.archive_lag_seconds > BEHIND_S:
        what = f"the safest copy of the objects is more than {BEHIND_S:.0f} s behind"
        yield ClusterFinding(
            "archive_behind", what, f"The log of {name} says why (event=archive-failed)", critical=True
        )
    absent = [member.endpoint for member in status.store_members if not member.reachable]
    if absent:
        has_majority = len(absent) < len(status.store_members) / 2
        yield ClusterFinding(
            "etcd_member_down",
            f"etcd at {listed(absent)} does not answer{'' if has_majority else ', so nothing can be written'}",
            "Start it again, or check the network between the replicas and etcd",
            critical=not has_majority,
            blocks_upgrade=not has_majority,
        )


def busiest_callers(statuses: Iterable[StatusResponse]) -> list[CallerLoad]:
    """Add up the loads that the replicas report. Callers with the most refusals come first, then those with the highest
    load."""
    sums: dict[tuple[str, str, str], CallerLoad] = {}
    for part in (part for status in statuses for part in status.callers):
        total = sums.setdefault(
            (part.caller, part.operation, part.flow_schema),
            CallerLoad(caller=part.caller, operation=part.operation, flow_schema=part.flow_schema),
        )
        total.started += part.started
        total.refused += part.refused
        total.load += part.load
    return sorted(sums.values(), key=lambda one: (-one.refused, -one.load, one.caller))


def is_noisy(refused_per_s: float) -> bool:
    """Whether a caller is refused more often than a brief stall of a replica explains."""
    return refused_per_s > _REFUSALS_PER_S


def _noisy(statuses: Iterable[StatusResponse]) -> Iterator[ClusterFinding]:
    for one in busiest_callers(statuses)[:_NOISY_MAX]:
        if is_noisy(one.refused):
            yield ClusterFinding(
                "requests_refused",
                f"{one.caller!r} sends too many requests ({one.operation!r}); FlowSchema {one.flow_schema} refuses "
                f"{max(0.01, one.refused / (one.refused + one.started)):.0%} of them",
                "Stop that program, or give it a FlowSchema with more room",
            )
