"""Probes of a cluster, which experiments may call.

Some probes check the current state and return a value, which the experiment compares with its tolerance. Others wait
and measure: they return True when the expected state is reached, or raise DeviationError. Their measurements are stored
in ``observed`` of the trial.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from chaos.cluster.cluster import NAMESPACE, WORKLOAD, TestCluster
from chaos.cluster.driver import Capability
from chaos.cluster.machine_cluster import require_machines
from chaos.cluster.undo import JSON, DeviationError, ImpossibleError
from chaos.experiment.file import CHECK_PASSES
from chaos.experiment.tolerance import within
from chaos.faults import kubelets
from chaos.judge.claims import BINDS_IN_FLIGHT
from chaos.parameters import WAIT_S_MAX, Number, Parameter, Structure, Text, Whole
from chaos.run.alert_probes import alerts_end, alerts_fire
from chaos.run.app_probes import check_passes, urls_answer
from chaos.run.autoscaling import first_size_again, latency_recovers, pods_wait_for_nodes
from chaos.run.fleet_probes import fleet_whole, status_problems
from chaos.run.machines import connections_ended, connections_kept, one_address_holder
from chaos.run.manager_probes import controllers_work, one_manager_works
from chaos.run.overload import load_recovers
from chaos.run.promql import promql
from chaos.run.replacements import pods_replaced
from chaos.run.trial import Trial
from chaos.workload import fetch
from chaos.workload.application import NODE_PORT
from chaos.workload.urls import unanswered_urls
from controlplane.base.errors import StatusError
from controlplane.client import ApiClient, EtcdClient, NotFoundError
from controlplane.client.etcd_client import Acknowledged
from controlplane.client.fenced import MANAGER_KEY
from controlplane.pb.etcd import kv_pb2, rpc_pb2
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod, Service
from controlplane.pb.k8s.runtime_pb2 import Unknown

__all__ = [
    "COUNT_PODS",
    "PROBES",
    "PROBE_KEYS",
    "Probe",
    "node_ready",
    "require_api",
    "service_address",
    "states_of",
    "store_leader",
    "within",
    "workload_address",
]

_PODS_MAX: Final = 100_000
_WITHIN: Final = {"within_s": Number("time limit in seconds", 0, WAIT_S_MAX)}
#: Keys that probes write. While faults are active, the steady state is checked with a separate key, because two probes
#: that run at the same time must not read each other's values.
PROBE_KEYS: Final = (b"/chaos/probe", b"/chaos/probe-during")
#: Probes that count the pods of a cache, which still answers while the API does not.
COUNT_PODS: Final = frozenset({"pods_ready_now", "all_pods_ready", "pods_ready"})
_HASH_TRIES: Final = 300
_PATIENCE_S: Final = 5.0
_POLL_S: Final = 0.1
_KUBELET_POLL_S: Final = 0.5


@dataclass(frozen=True, slots=True)
class Probe:
    """A probe that experiments can call. ``params`` declares each argument. ``ask`` is called with a trial and these
    arguments, and returns a value of the type ``answer``."""

    doc: str
    ask: Callable[..., Awaitable[JSON]]
    params: Mapping[str, Parameter]
    answer: type = bool


async def node_ready(client: ApiClient, name: str) -> bool:
    """Report whether the API says that the node is Ready and not suspect."""
    try:
        node = await client.get(Node, name)
    except StatusError:
        return False  # the node is not registered yet, or no replica answers; the caller asks again
    conditions = {condition.type: condition.status for condition in node.status.conditions}
    return conditions.get("Ready") == "True" and conditions.get("Suspect") != "True"


async def require_api(trial: Trial) -> None:
    """Check that the pods can be counted now. Raises DeviationError and ApiError."""
    try:
        async with asyncio.timeout(_PATIENCE_S):
            with suppress(NotFoundError):  # a label may choose the pods instead of a workload
                wanted = await trial.cluster.patiently(trial.cluster.read_wanted)
                trial.wanted = trial.wanted or sum(wanted.values())
            await trial.cluster.pods.caught_up(1, 2 * _PATIENCE_S)
    except TimeoutError:
        raise DeviationError(f"the pods cannot be counted: the API did not answer within {_PATIENCE_S:g} s") from None


async def service_address(client: ApiClient) -> tuple[str, int]:
    """Return the address of the workload's Service. Raises ApiError."""
    service = await client.get(Service, WORKLOAD, namespace=NAMESPACE)
    return service.spec.clusterIP, service.spec.ports[0].port


async def workload_address(cluster: TestCluster) -> tuple[str, int]:
    """Return an address at which this process reaches the workload's Service. Raises ApiError."""
    if cluster.driver.can(Capability.POD_NETWORKS):
        made = require_machines(cluster.driver)
        return made.machines.hosts.address(made.present()[0]), NODE_PORT
    return await service_address(cluster.client)


# -- checks of the current state ---------------------------------------------------------------------------------------


async def _leader_known(trial: Trial) -> bool:
    return (await trial.cluster.replicas.leader())[0] is not None


async def _replicas_serving(trial: Trial) -> int:
    return sum(1 for answer in (await trial.cluster.replicas.statuses()).values() if answer.ready)


async def _all_replicas_serve(trial: Trial) -> bool:
    """Check repeatedly for a few seconds, because answers may be late on a busy machine."""
    deadline_s = trial.now_s() + _PATIENCE_S
    while await _replicas_serving(trial) != len(trial.cluster.replicas.names):
        if trial.at_once or trial.now_s() > deadline_s:
            return False
        await trial.cluster.clock.sleep(_POLL_S)
    return True


async def _nodes_ready(trial: Trial) -> bool:
    names = [node.name for node in trial.cluster.driver.spec.nodes]
    return all(await asyncio.gather(*(node_ready(trial.cluster.client, name) for name in names)))


async def _pods_ready_now(trial: Trial) -> int:
    return len(trial.cluster.pods.ready())


async def _all_pods_ready(trial: Trial) -> bool:
    return len(trial.cluster.pods.ready()) >= trial.wanted


async def _service_answers(trial: Trial) -> bool:
    if not (target := trial.cluster.target).is_default:
        failed = await unanswered_urls(target.urls, trial.cluster.driver)
        return not await unanswered_urls([url for url in target.urls if url.url in failed], trial.cluster.driver)
    address = await workload_address(trial.cluster)
    for _ in range(2):  # one retry, as clients of a service do
        if await fetch(*address, timeout_s=2.0) is None:
            return True
        await asyncio.sleep(0.05)
    return False


async def _write_acknowledged(trial: Trial) -> bool:
    value = trial.cluster.rand.token(8).hex().encode()
    key = trial.cluster.key_root + PROBE_KEYS[trial.at_once]
    if not isinstance(written := await trial.cluster.kv.put(key, value), Acknowledged):
        return False
    found = await trial.cluster.kv.get(key)  # a concurrent probe may have overwritten it
    return found is not None and (found.value == value or found.mod_revision > written.revision)


async def states_of(trial: Trial) -> dict[str, JSON]:
    """Compare the states of the replicas.

    The result has ``agree`` (None if the comparison was not possible), ``members`` (the compared replicas) and
    ``text``.

    The replicas are asked repeatedly until each has been compared. Writes continue, and the replicas are asked one
    after the other, so only few are seen at the same revision at the same time. The hash of a revision never changes,
    so earlier answers can be compared too.
    """
    hashes: dict[int, tuple[str, str]] = {}
    seen_at: dict[int, set[str]] = {}
    alike: set[str] = set()  # replicas that are known to agree with the first one
    names = trial.cluster.replicas.names
    for _ in range(_HASH_TRIES):
        for name, answer in (await trial.cluster.replicas.statuses()).items():
            other, known = hashes.setdefault(answer.revision, (name, answer.state_hash))
            if known != answer.state_hash:
                text = f"at revision {answer.revision} {other} has {known}, {name} has {answer.state_hash}"
                return {"agree": False, "members": names, "text": text}
            seen_at.setdefault(answer.revision, set()).add(name)
        alike = alike or set(names[:1])
        for group in seen_at.values():
            if group & alike:
                alike |= group
        if alike >= set(names):
            text = f"{', '.join(names)} at revision {max(seen_at)}"
            return {"agree": True, "members": names, "text": text}
        await trial.cluster.clock.sleep(0.01)
    left = ", ".join(sorted(set(names) - alike))
    return {
        "agree": None,
        "members": names,
        "text": f"{left} did not answer, or were never at the same revision as another replica",
    }


async def _states_agree(trial: Trial) -> bool:
    """Report whether the states agree. An unknown result counts as disagreement."""
    return (await states_of(trial))["agree"] is True


async def _bound_by_next_manager(trial: Trial) -> bool:
    """Report whether the next manager has bound pods that had no node when it was appointed.

    Such pods existed when the last manager was killed, and that manager had not bound them. So they prove what the
    experiment claims.
    """
    took_office = await _next_office(trial.cluster.kv, int(trial.observed.get("office_at_kill", 0)))
    unbound: set[str] = set()
    if took_office:
        namespace = trial.cluster.target.workloads[0].namespace
        then = await trial.cluster.kv.get_prefix(f"/registry/pods/{namespace}/".encode(), revision=took_office)
        unbound = {pod.metadata.name for pod in map(_pod_of, then.kvs) if not pod.spec.nodeName}
    bound = [pod.name for pod in trial.cluster.pods.views() if pod.name in unbound and pod.node]
    trial.observed["pods_bound_by_next_manager"] = len(bound)
    seen = f"{len(bound)} pods that had no node when the next manager was appointed were bound by it"
    trial.prove(BINDS_IN_FLIGHT, seen if bound else "")
    return bool(bound)


async def _next_office(kv: EtcdClient, last: int) -> int:
    """Return the revision at which the next manager after revision ``last`` was appointed. Return 0 if there was none,
    or if ``last`` is 0. More managers may have been appointed since."""
    found = await kv.get(MANAGER_KEY)
    at = found.mod_revision if found is not None and last else 0
    while at > last:
        request = rpc_pb2.RangeRequest(key=MANAGER_KEY, revision=at - 1)
        earlier = max((each.mod_revision for each in (await kv.range(request)).kvs), default=0)
        if earlier <= last:
            return at
        at = earlier
    return 0


def _pod_of(kv: kv_pb2.KeyValue) -> Pod:
    """Decode a pod from a value in Kubernetes' storage format for etcd."""
    return Pod.FromString(Unknown.FromString(kv.value.removeprefix(b"k8s\0")).raw)


async def _containers_started_again(trial: Trial, within_s: float = 30.0) -> bool:
    census = trial.census
    if census is None:
        raise DeviationError("the number of pods was not recorded before, so it cannot be compared")
    took_s = await trial.until(census.started_again, within_s, "every killed container is running again")
    trial.observed["containers_again_s"] = round(took_s, 4)
    return True


# -- waits -------------------------------------------------------------------------------------------------------------


async def _new_leader(trial: Trial, within_s: float = 10.0) -> bool:
    before = trial.leader_before

    def found() -> bool:
        leader, term = trial.lookout.leader()
        return leader is not None and leader != before and term > trial.term_before

    await trial.until(found, within_s, f"another leader than {before}")
    leader, term = trial.lookout.leader()
    assert leader is not None  # the condition held a moment ago, and there was no await since
    # The time is taken when the replica became the leader, not when this probe runs. A replica that is stopped
    # gracefully first transfers its leadership and ends some time later.
    took_s = trial.lookout.leads_since_s(leader, term) - trial.leader_fault_s
    trial.cluster.say(f"{leader} leads term {term} after {took_s:.2f} s")
    trial.observed |= {
        "leader_before": before, "leader_after": leader, "term_before": trial.term_before, "term_after": term,
        "leader_s": round(took_s, 4),
    }  # fmt: skip
    return True


async def _new_store_leader(trial: Trial, within_s: float = 10.0) -> bool:
    if "term_before" not in trial.observed:
        raise ImpossibleError("new_store_leader needs the action store_leader_kill before it")
    before, term_before = trial.observed["leader_before"], trial.observed["term_before"]
    found: tuple[str | None, int] = (None, 0)

    async def elected() -> bool:
        nonlocal found
        found = await store_leader(trial)
        # etcd's Status names a new leader earlier than the leader's term, because the reported term is that of the last
        # applied entry.
        return found[0] not in {None, before} and found[1] > term_before

    await trial.until(elected, within_s, f"another leader of etcd than {before}")
    took_s = trial.since_fault_s()
    trial.cluster.say(f"{found[0]} leads etcd's term {found[1]} after {took_s:.2f} s")
    trial.observed |= {"leader_after": found[0], "term_before": term_before, "term_after": found[1], "leader_s": took_s}
    return True


async def store_leader(trial: Trial) -> tuple[str | None, int]:
    """Return the etcd member that reports itself as the leader in the newest reported term, and that term."""
    newest: tuple[str | None, int] = (None, 0)
    for member in trial.cluster.driver.spec.store:
        try:
            found = await trial.cluster.kv.status(member.client)
        except StatusError:
            continue
        if found.leader == found.header.member_id and found.raftTerm > newest[1]:
            newest = member.name, found.raftTerm
    return newest


async def _pods_ready_elsewhere(trial: Trial, within_s: float = 30.0) -> bool:
    nodes = {name for name in trial.excused if name in trial.cluster.seen.nodes}
    pods = trial.cluster.pods
    daemons = {str(name) for name in trial.cluster.target.workloads if name.kind == "DaemonSet"}
    # The pod of a DaemonSet is not replaced on another node.
    wanted = trial.wanted - sum(1 for pod in trial.cluster.seen.pods if pod.workload in daemons and pod.node in nodes)
    what = f"{wanted} pods Ready on other nodes than {', '.join(sorted(nodes))}"
    await trial.until(lambda: len(pods.ready(not_on=nodes)) >= wanted, within_s, what)
    took_s = trial.since_fault_s()
    trial.cluster.say(f"{wanted} pods Ready elsewhere after {took_s:.2f} s")
    trial.observed |= {"node": ", ".join(sorted(nodes)), "replaced_s": round(took_s, 4)}
    if trial.census is not None:
        # On a machine that is only cut off from the network, the pods still run: they were not killed.
        trial.observed.setdefault("pods_killed", trial.census.on(nodes))
    return True


def _new_nodes(trial: Trial) -> list[str]:
    """Return the nodes that joined in this trial."""
    joined = [active.entry.injection for active in trial.active if active.entry.injection.fault == "node-add"]
    return [name for injection in joined for name in injection.victims]


async def _pods_ready(trial: Trial, count: int = 0, times: int = 1, within_s: float = 30.0) -> bool:
    wanted = count or trial.wanted * times
    pods = trial.cluster.pods
    await trial.until(lambda: len(pods.ready()) >= wanted, within_s, f"{wanted} pods Ready")
    took_s = trial.since_fault_s()
    on_node = Counter(pod.node for pod in pods.ready())
    trial.cluster.say(f"{wanted} pods Ready after {took_s:.2f} s")
    new = _new_nodes(trial)
    trial.observed |= {"pods_wanted": wanted, "pods_ready": len(pods.ready()), "scaled_s": round(took_s, 4)}
    if new:
        trial.observed["pods_on_new_nodes"] = {name: on_node[name] for name in new}
    return True


async def _new_nodes_ready(trial: Trial, within_s: float = 30.0) -> bool:
    new = _new_nodes(trial)
    for name in new:
        await trial.until(lambda name=name: node_ready(trial.cluster.client, name), within_s, f"{name} Ready")  # type: ignore[misc]
    trial.observed["nodes_joined_s"] = round(trial.since_fault_s(), 4)
    return True


async def _kubelet_pod_replaced(trial: Trial, not_before_s: float = 30.0, within_s: float = 180.0) -> bool:
    """Wait until the pod of the silent kubelet is replaced. A kubelet renews its Lease every 10 s, and its node stays
    Ready for 50 s after that. So an earlier verdict on the node is a deviation, too."""

    async def wait(holds: Callable[[ApiClient], Awaitable[bool]], what: str) -> float:
        async def paced() -> bool:
            await trial.cluster.clock.sleep(_KUBELET_POLL_S)
            return await trial.cluster.patiently(lambda: holds(trial.cluster.client))

        await trial.until(paced, within_s, what)
        return trial.now_s() - trial.last_fault_s

    given_up_s = await wait(kubelets.is_given_up, f"{kubelets.FIRST} is no longer Ready")
    if given_up_s < not_before_s:
        raise DeviationError(
            f"{kubelets.FIRST} was given up after {given_up_s:.0f} s, but must stay Ready for {not_before_s:g} s"
        )
    took_s = await wait(kubelets.is_replaced, "the replacement is Ready on the second kubelet")
    trial.cluster.say(f"{kubelets.FIRST} was given up after {given_up_s:.0f} s; its pod is replaced")
    trial.observed |= {"node": kubelets.FIRST, "pods_killed": 1, "replaced_s": round(took_s, 4)}
    return True


async def _kubelet_pod_moved(trial: Trial, within_s: float = 120.0) -> bool:
    what = "the first kubelet has removed its pod, and the replacement is Ready on the second"
    await trial.until(lambda: kubelets.has_moved(trial.cluster.client), within_s, what)
    return True


async def _replicas_whole(trial: Trial, within_s: float = 30.0) -> bool:
    driver = trial.cluster.driver
    active = {victim for each in trial.active for victim in each.entry.injection.victims}
    alive = [name for name in driver.names if name not in active]
    if not await trial.cluster.replicas.until_caught_up(within_s, lambda: driver.check_alive(alive)):
        raise DeviationError(f"not all control-plane replicas serve and have caught up within {within_s:g} s")
    return True


async def _writes_go_on(trial: Trial, within_s: float = 10.0) -> bool:
    """Wait until a write that starts now is acknowledged."""

    async def acknowledged() -> bool:
        return await _write_acknowledged(trial)

    await trial.until(acknowledged, within_s, "a write acknowledged")
    return True


async def _no_write_acknowledged(trial: Trial) -> bool:
    """Report whether a write is refused or stays unanswered for two seconds, as it must without a quorum."""
    try:
        async with asyncio.timeout(2.0):
            return not isinstance(
                await trial.cluster.kv.put(trial.cluster.key_root + PROBE_KEYS[0], b"no quorum"), Acknowledged
            )
    except TimeoutError:
        return True


PROBES: Final[Mapping[str, Probe]] = {
    "leader_known": Probe("whether a majority has a leader", _leader_known, {}),
    "replicas_serving": Probe("number of control-plane replicas that serve", _replicas_serving, {}, int),
    "all_replicas_serve": Probe("whether every control-plane replica serves", _all_replicas_serve, {}),
    "nodes_ready": Probe("whether every node is Ready", _nodes_ready, {}),
    "pods_ready_now": Probe("number of Ready pods of the workload", _pods_ready_now, {}, int),
    "all_pods_ready": Probe("whether as many pods are Ready as at the beginning", _all_pods_ready, {}),
    "service_answers": Probe("whether the target's Service or URLs answer, with one retry", _service_answers, {}),
    "write_acknowledged": Probe("whether a write is acknowledged and read back", _write_acknowledged, {}),
    "no_write_acknowledged": Probe("whether no write is acknowledged within 2 s", _no_write_acknowledged, {}),
    "states_agree": Probe("whether all replicas have the same state hash at the same revision", _states_agree, {}),
    "promql": Probe(
        "value of a PromQL query; fails unless that is exactly one finite number without warnings", promql,
        {"url": Text("address of Prometheus", is_required=True),
         "query": Text("an instant query", is_required=True),
         "timeout_s": Number("time limit, 10 by default", 0.001, WAIT_S_MAX)},
        float,
    ),
    "alerts_fire": Probe("with --prometheus, wait until the experiment's alerts have fired", alerts_fire, _WITHIN),
    "alerts_end": Probe("with --prometheus, wait until the alerts of the faults have ended", alerts_end, _WITHIN),
    "new_leader": Probe("wait for another leader; measures leader_s", _new_leader, _WITHIN),
    "new_store_leader": Probe(
        "wait for another leader of the etcd cluster that holds the state", _new_store_leader, _WITHIN
    ),
    "pods_ready_elsewhere": Probe(
        "wait until the pods of lost nodes are replaced; measures replaced_s", _pods_ready_elsewhere, _WITHIN
    ),
    "pods_ready": Probe(
        "wait for this number of pods; measures scaled_s", _pods_ready,
        {"count": Whole("how many", 0, _PODS_MAX),
         "times": Whole("or a factor for the number at the beginning", 1, 100), **_WITHIN},
    ),
    "new_nodes_ready": Probe("wait for nodes that joined", _new_nodes_ready, _WITHIN),
    "kubelet_pod_replaced": Probe(
        "wait until the pod of a silent kubelet is replaced; measures replaced_s", _kubelet_pod_replaced,
        {"not_before_s": Number("seconds for which the node must stay Ready", 0, WAIT_S_MAX), **_WITHIN},
    ),
    "kubelet_pod_moved": Probe("wait until the pod of kubelet-add has moved", _kubelet_pod_moved, _WITHIN),
    "bound_by_next_manager": Probe(
        "whether the next manager bound pods that had no node at the kill; proves binds-in-flight",
        _bound_by_next_manager, {},
    ),
    "controllers_work": Probe(
        "wait until all pods of the scaled workload have a node; measures controllers_s", controllers_work,
        {"times": Whole("number of pods, as a factor for the number at the beginning", 1, 100), **_WITHIN},
    ),
    "one_manager_works": Probe("wait until only the appointed manager works", one_manager_works, _WITHIN),
    "containers_started_again": Probe(
        "wait until killed containers are running again, by their restart counts", _containers_started_again, _WITHIN
    ),
    "replicas_whole": Probe("wait until all control-plane replicas serve and have caught up", _replicas_whole, _WITHIN),
    "load_recovers": Probe(
        "wait until crowds are connected and bystanders are served quickly; measures load_recovered_s", load_recovers,
        _WITHIN,
    ),
    "pods_wait_for_nodes": Probe("wait until a pod of autoscaled_app fits on no node", pods_wait_for_nodes, _WITHIN),
    "latency_recovers": Probe(
        "wait until autoscaled_app has answered quickly for some seconds", latency_recovers,
        {**_WITHIN,
         "latency_s": Number("longest time of a quick answer, 1 by default", 0.001, WAIT_S_MAX)},
    ),
    "first_size_again": Probe("wait until the added pods and nodes are gone", first_size_again, _WITHIN),
    "writes_go_on": Probe("wait for an acknowledged write", _writes_go_on, _WITHIN),
    "connections_kept": Probe("wait until the connections of the workload `kept` are open", connections_kept, _WITHIN),
    "connections_ended": Probe("wait until kept connections to lost machines have ended", connections_ended, _WITHIN),
    "one_address_holder": Probe(
        "wait until exactly one machine has the address; measures address_settled_s", one_address_holder, _WITHIN
    ),
    "status_problems": Probe(
        "the problems in `qd status` on a test machine; for diagnosed_s", status_problems, {}, list
    ),
    "fleet_whole": Probe("undo all faults, wait until `qd status` is clean, and count the rows", fleet_whole, _WITHIN),
    "pods_replaced": Probe(
        "wait until the replacements of the victims' pods are Ready or fit on no node", pods_replaced,
        {**_WITHIN,
         "at_least_s": Number("shortest time from the fault until the probe returns", 0, WAIT_S_MAX)},
    ),
    "urls_answer": Probe("wait until every URL of the target answers", urls_answer, _WITHIN),
    CHECK_PASSES: Probe(
        "repeat a shell command until it exits with 0; needs --allow-commands", check_passes,
        {"command": Text("the command", is_required=True), **_WITHIN,
         "timeout_s": Number("time limit of each run", 0.001, WAIT_S_MAX),
         "environment": Structure("more variables", dict),
         "again": Whole("number of further runs that must pass too", 0, 1000),
         "settle_s": Number("check again after this time, and judge only that result", 0, WAIT_S_MAX),
         "watch_s": Number("check once more after this further time", 0, WAIT_S_MAX)},
    ),
}  # fmt: skip
