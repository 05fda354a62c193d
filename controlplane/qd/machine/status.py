"""Reads the state of a cluster for ``qd status`` and for upgrades. It asks every replica, to see a failed one."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from controlplane.api.columns import node_status
from controlplane.base.clock import SystemClock
from controlplane.base.errors import Code, StatusError
from controlplane.base.security.revocations import Revocations
from controlplane.client import EtcdClient, GrpcClient, OperatorClient, UnavailableError
from controlplane.client.etcd_client import prefix_end
from controlplane.client.operator_client import disk_problem, likely_leader_of
from controlplane.diagnosis import backups, published, workload
from controlplane.diagnosis.cloud import read_cloud_findings
from controlplane.diagnosis.cluster import LocalFacts, diagnose
from controlplane.diagnosis.data_at_risk import DataAtRisk
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.diagnosis.ingresses import read_ingress_findings
from controlplane.diagnosis.maintenance import LOCK_KEY, MaintenanceState
from controlplane.diagnosis.refused_pods import read_refusal_findings
from controlplane.diagnosis.replicas import ReplicaAnswer, busiest_callers
from controlplane.diagnosis.symptoms import agent_endpoints, symptom_of
from controlplane.kube.objects import node_is_silent, node_serves, pod_is_finished, pod_is_ready, queue_key
from controlplane.local.procfs import has_ended
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.quarterdeck.v1 import operator_pb2
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.facts import facts_of
from controlplane.qd.machine import tokens
from controlplane.transport.channel import Credentials
from controlplane.transport.tls import Reloader

__all__ = ["CallerRow", "ClusterStatus", "NodeRow", "ReplicaRow", "StoreRow", "ask_replicas", "read_status"]

_ASK_TIMEOUT_MS = 1_500
_AS_ON_CALL = "Try again, as an administrator or with the role quarterdeck:on-call"


@dataclass(frozen=True, slots=True)
class ReplicaRow:
    """The state of one replica. If the replica did not answer, ``healthy`` is False and unknown fields are empty or
    zero."""

    name: str
    client_endpoint: str
    metrics_endpoint: str
    pid: int | None
    role: str
    healthy: bool
    term: int
    revision: int
    applied_index: int
    state_hash: str
    #: Number of incomplete bytes that the replica removed from the end of its log when it started.
    torn_bytes: int = 0
    #: The release and the id of the build.
    version: str = ""
    compiled: bool = False
    #: State of the manager process: working, waiting, down, or empty if there is none.
    manager: str = ""
    manager_pid: int = 0


@dataclass(frozen=True, slots=True)
class NodeRow:
    """The state of one node."""

    name: str
    ready: bool
    status: str
    pid: int | None
    pods: int


@dataclass(frozen=True, slots=True)
class StoreRow:
    """One member of the external etcd that holds the state, as a replica last saw it."""

    endpoint: str
    reachable: bool
    leader: bool
    version: str
    term: int
    size_bytes: int


@dataclass(frozen=True, slots=True)
class CallerRow:
    """The requests of one caller with one operation, per second. ``load`` is their share of a processor."""

    caller: str
    operation: str
    started: float
    refused: float
    load: float


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """The state of the whole cluster. ``leader`` is None if no majority agrees on a leader. ``store`` is empty if the
    replicas hold the state themselves."""

    leader: str | None
    term: int
    replicas: list[ReplicaRow]
    nodes: list[NodeRow]
    store: list[StoreRow]
    #: Number of pods by phase. Pods that need attention count under their status, such as CrashLoopBackOff. Pods
    #: of dead nodes count as Unknown, and so do all unfinished pods while there is no leader.
    pods: dict[str, int]
    pods_ready: int
    #: One or two sentences for each problem, with its solution.
    problems: list[str]
    #: The leader's ``data_at_risk.objects_seconds``. None if that is unknown, or there is no leader.
    archive_lag_seconds: float | None
    #: The problems in parts.
    findings: list[ClusterFinding] = field(default_factory=list)
    callers: list[CallerRow] = field(default_factory=list)
    #: Facts about `qd backup`, by heading. Empty if it is off, and None if that is unknown.
    backups: dict[str, str] | None = None
    #: What would make the next failure worse, with its solution. A risk is no problem.
    risks: list[str] = field(default_factory=list)
    #: What a disaster would lose now. None if no replica tells.
    data_at_risk: DataAtRisk | None = None
    #: The checks that were left out, because only administrators may make them.
    unchecked: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class _Workload:
    nodes: list[NodeRow] = field(default_factory=list)
    pods: dict[str, int] = field(default_factory=dict)
    ready: int = 0
    findings: list[ClusterFinding] = field(default_factory=list)
    backups: dict[str, str] | None = None
    risks: list[str] = field(default_factory=list)
    #: The HTTP endpoints of the silent agents, by the names of their nodes.
    silent: dict[str, str] = field(default_factory=dict)


async def read_status(
    endpoints: Sequence[str],
    credentials: Reloader | None,
    local: LocalCluster | None = None,
    *,
    are_saved: bool = False,
) -> ClusterStatus:
    """Ask every replica for its status, and one of them for the nodes, the pods and the maintenance.

    Args:
        are_saved: the endpoints come from a file, and not from the user.
    """
    heard_of, members = await ask_replicas(endpoints, credentials)
    answers = {endpoint: found.status for endpoint, found in heard_of.items()}
    if members and local is None and are_saved:
        # The saved addresses of a machine may include replicas that were removed or have moved since.
        answers = {endpoint: answer for endpoint, answer in answers.items() if answer or endpoint in members}
    replicas = sorted(
        (_row(e, a, members.get(e), local) for e, a in answers.items()), key=lambda r: workload.natural(r.name)
    )
    heard = [answer for answer in answers.values() if answer]
    store = next((_store(answer) for answer in heard if answer.store_members), [])
    # On an etcd cluster, one replica is enough. Learners do not vote.
    voters = len(heard) if store else len(replicas) - len({m.id for m in members.values() if m.learner})
    leader, term = likely_leader_of(heard, voters)
    # Ask the leader first, and then its followers, because a replica that is cut off has old objects.
    ranks = {e: (answer.name != leader, answer.leader != leader) for e, answer in answers.items() if answer}
    reachable = sorted(ranks, key=ranks.__getitem__)
    now_ms = max((answer.wall_ms for answer in heard), default=0)
    objects = await _workload(reachable, local, credentials, leader is not None, now_ms) if reachable else _Workload()
    named = [replace(heard_of[r.client_endpoint], name=r.name) for r in replicas]
    silent = [r.metrics_endpoint if found.status is None else "" for r, found in zip(replicas, named, strict=True)]
    # The folder of a local cluster shows the states of its processes.
    asked = [] if local else [*filter(None, silent), *objects.silent.values()]
    said = await asyncio.gather(*map(disk_problem, silent), *map(symptom_of, asked))
    symptoms = defaultdict(str, zip(asked, said[len(silent) :], strict=True))
    named = [
        replace(one, closed=text, symptom=symptoms[at]) for one, at, text in zip(named, silent, said, strict=False)
    ]
    of_nodes = {f"Node {name}": symptoms[at] for name, at in objects.silent.items()}
    explained = [one.with_symptom(of_nodes.get(one.about, "")) for one in objects.findings]
    maintenance = await _maintenance(reachable, credentials) if leader else []
    unchecked = []
    if maintenance is None:
        unchecked.append("unfinished maintenance, and join tokens")
        maintenance = []
        if not any(answer.pid for answer in heard):  # the replicas have left out the private part of their status
            what = "the problems of the replicas and the backups were not checked, because this user may not read them"
            maintenance.append(ClusterFinding("diagnosis_unknown", what, _AS_ON_CALL))
    findings = diagnose(named, leader, [*maintenance, *explained], facts_of(local) if local else LocalFacts())
    lag_s = next((a.archive_lag_seconds for a in heard if a.HasField("archive_lag_seconds")), None)
    callers = [CallerRow(c.caller, c.operation, c.started, c.refused, c.load) for c in busiest_callers(heard)]
    return ClusterStatus(
        leader, term, replicas, objects.nodes, store, objects.pods, objects.ready, [*map(str, findings)], lag_s,
        findings, callers, objects.backups, objects.risks, DataAtRisk.of(heard, leader), unchecked,
    )  # fmt: skip


async def _maintenance(endpoints: list[str], tls: Reloader | None) -> list[ClusterFinding] | None:
    """Return the problems of maintenance and join tokens, or None if the user may not read them. The published
    findings are included, because the replicas read them only every few seconds."""
    request = RangeRequest(key=LOCK_KEY, range_end=prefix_end(LOCK_KEY), serializable=True)
    async with EtcdClient(endpoints, credentials=tls, timeout_ms=2 * _ASK_TIMEOUT_MS, first=endpoints[0]) as store:
        try:
            state = MaintenanceState.of(await store.range(request))
            expiring = await _expiring_tokens(store, tls)
            stored = await store.range(published.READ_ALL)
        except UnavailableError as error:
            return [
                ClusterFinding("maintenance_unknown", f"cannot read the maintenance lock: {error.message}", "Try again")
            ]
        except StatusError as error:
            if error.code is Code.PERMISSION_DENIED:  # only administrators may use the etcd API
                return None
            if error.code is Code.UNIMPLEMENTED:  # without that API, there is no lock and no token
                return []
            what = f"maintenance and join tokens were not checked: {error.message}"
            return [ClusterFinding("maintenance_unknown", what, "Try again, as an administrator")]
    found = list(state.findings(has_holder_ended=state.holder is not None and has_ended(state.holder.process)))
    return [*found, *expiring, *published.published_in(stored, SystemClock().wall_ms())]


async def _expiring_tokens(store: EtcdClient, tls: Reloader | None) -> list[ClusterFinding]:
    clock, revocations = SystemClock(), Revocations() if tls is None else tls.revocations
    listed = await store.range(RangeRequest(key=tokens.PREFIX, range_end=prefix_end(tokens.PREFIX), serializable=True))
    stored = filter(None, (tokens.StoredToken.decode(one.key, one.value) for one in listed.kvs))
    valid = (one for one in stored if one.is_valid(clock.wall_ms(), revocations))
    return [finding for one in valid for finding in one.expiry_findings(clock.wall_ms())]


def _store(answer: operator_pb2.StatusResponse) -> list[StoreRow]:
    return [
        StoreRow(m.endpoint, m.reachable, m.leader, m.version, m.raft_term, m.size_bytes) for m in answer.store_members
    ]


async def ask_replicas(
    endpoints: Sequence[str], credentials: Credentials | None
) -> tuple[dict[str, ReplicaAnswer], dict[str, operator_pb2.MemberStatus]]:
    """Ask these replicas, and all others that they know. Return the answers and the members, both by endpoint."""
    heard_of = await _ask_all(endpoints, credentials)
    answers = [found.status for found in heard_of.values() if found.status]
    met = {answer.name for answer in answers}
    members = {m.client_endpoint: m for answer in answers for m in answer.members}
    more = [e for e, member in members.items() if e and e not in heard_of and member.name not in met]
    return heard_of | await _ask_all(more, credentials), members


async def _ask_all(endpoints: Sequence[str], credentials: Credentials | None) -> dict[str, ReplicaAnswer]:
    answers = await asyncio.gather(*(_ask(endpoint, credentials) for endpoint in endpoints))
    return dict(zip(endpoints, answers, strict=True))


async def _ask(endpoint: str, credentials: Credentials | None) -> ReplicaAnswer:
    client = OperatorClient(endpoint, timeout_ms=_ASK_TIMEOUT_MS, credentials=credentials)
    clock = SystemClock()
    asked_ms = clock.wall_ms()
    try:
        answer = await client.status()
        return ReplicaAnswer(answer.name, answer, (answer.wall_ms - (asked_ms + clock.wall_ms()) / 2) / 1000)
    except StatusError as error:
        return ReplicaAnswer(endpoint, None, error=error.message)
    finally:
        await client.close()


def _row(
    endpoint: str,
    answer: operator_pb2.StatusResponse | None,
    member: operator_pb2.MemberStatus | None,
    local: LocalCluster | None,
) -> ReplicaRow:
    spec = next((r for r in local.spec.replicas if r.client == endpoint), None) if local else None
    if answer is not None:
        metrics = next((m.metrics_endpoint for m in answer.members if m.name == answer.name), "")
        return ReplicaRow(
            answer.name, endpoint, metrics, answer.pid, answer.role, answer.ready,
            answer.term, answer.revision, answer.applied_index, answer.state_hash, answer.torn_bytes,
            answer.version.removeprefix("v"),
            answer.compiled, answer.manager, answer.manager_pid,
        )  # fmt: skip
    name = spec.name if spec else member.name if member else endpoint
    metrics = spec.metrics if spec else member.metrics_endpoint if member else ""
    pid = local.processes.pid(spec.name) if local and spec else None
    return ReplicaRow(name, endpoint, metrics, pid, "unreachable" if pid else "down", False, 0, 0, 0, "")


async def _workload(
    endpoints: list[str], local: LocalCluster | None, credentials: Credentials | None, has_leader: bool, now_ms: int
) -> _Workload:
    """Read and judge the objects. The backups are judged at the replicas' time ``now_ms``, because the user's clock may
    be wrong."""
    client = GrpcClient(endpoints, credentials=credentials, first=endpoints[0])
    try:
        nodes = await client.list(Node, serializable=True)
        pods = await client.list(Pod, serializable=True)
        of_ingresses = await read_ingress_findings(client)
        of_refusals = await read_refusal_findings(client)
        of_cloud = await read_cloud_findings(client)
        revision = int(nodes.resource_version)
        # These reads need a majority.
        backed_up = await backups.read_backups(client, SystemClock().wall_ms()) if has_leader else None
        of_backups = await backups.read_backup_findings(client, now_ms, revision) if has_leader else []
    except StatusError as error:
        what = f"the state of nodes and pods is unknown, because they cannot be read: {error.message}"
        return _Workload(findings=[ClusterFinding("workload_unknown", what, _AS_ON_CALL)])
    finally:
        await client.close()
    found = _summary(nodes.items, pods.items, local, is_current=has_leader, revision=revision)
    findings = [*of_backups, *found.findings, *of_refusals, *of_ingresses, *of_cloud]
    return replace(found, findings=findings, backups=backed_up)


def _summary(
    nodes: Sequence[Node], pods: Sequence[Pod], local: LocalCluster | None, *, is_current: bool, revision: int = 0
) -> _Workload:
    """Count nodes and pods. Without a leader, no agent can report, so the stored states prove nothing."""
    from controlplane.rebalance.plan import concentrated  # it loads the scheduler, which other commands do not need

    on_node = Counter(pod.spec.nodeName for pod in pods)
    unheard = {one.name: one for one in workload.of_unheard_nodes(nodes, revision)}
    current = {node.metadata.name for node in nodes if is_current} - unheard.keys()
    rows = [
        NodeRow(
            node.metadata.name,
            node.metadata.name in current and node_serves(node),
            node_status(node) if node.metadata.name in current else "Unknown",
            local.processes.pid(node.metadata.name) if local else None,
            on_node[node.metadata.name],
        )
        for node in sorted(nodes, key=lambda n: workload.natural(n.metadata.name))
    ]
    silent = {node.metadata.name for node in nodes if node_is_silent(node)} | unheard.keys()
    known = [pod for pod in pods if pod_is_finished(pod) or (is_current and pod.spec.nodeName not in silent)]
    now_ms = SystemClock().wall_ms()
    of_nodes = [*workload.of_nodes(nodes), *unheard.values(), *workload.of_replaced_nodes(nodes, pods, now_ms)]
    findings = [*of_nodes, *workload.of_pods(pods, now_ms)] if is_current else []
    troubles = {pod: finding.status for finding in findings for pod in finding.pods}
    states = Counter(troubles.get(queue_key(pod)) or pod.status.phase or "Pending" for pod in known)
    states += Counter(Unknown=len(pods) - len(known))
    risks = [
        f"all {count} ready pods of Deployment {key} run on {node}, and would fail together. Run `qd rebalance`"
        for key, node, count in concentrated(nodes, known)
    ]
    return _Workload(
        rows,
        dict(sorted(states.items())),
        sum(map(pod_is_ready, known)),
        findings,
        risks=risks,
        silent=agent_endpoints(nodes),
    )
