"""Faults that users and programs cause through the API: scaling, a rollout, a drain, and new nodes or pods.

Each fault changes a workload of the target or a node through the API, as a user would. Only ``drain`` and
``node-add``, which are faults of nodes, remove pods outside the target.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

from chaos.cluster.cluster import WORKLOAD, TestCluster, run_in_thread
from chaos.cluster.target import DEFAULT_TARGET, WorkloadName
from chaos.cluster.undo import JSON, BlockedError, DeviationError, FaultError, ImpossibleError, Injection, Undo
from chaos.cluster.workloads import ADDED_TO, MESSAGES, Workload, list_messages, read_workload
from chaos.faults.added_nodes import remove_unless_needed
from chaos.faults.fault import Fault, nodes_only
from chaos.parameters import NAME, Number, Parameter, Text, Whole, checked
from controlplane.base.errors import Code, ConfigError
from controlplane.base.rand import Rand
from controlplane.client import AlreadyExistsError, ApiError, InvalidError, NotFoundError
from controlplane.kube.kinds import info_of
from controlplane.kube.labels import selector_matches_labels
from controlplane.kube.objects import queue_key
from controlplane.pb.k8s.apps_v1_pb2 import DaemonSet, Deployment, StatefulSet
from controlplane.pb.k8s.autoscaling_v2_pb2 import HorizontalPodAutoscaler
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget
from controlplane.qd.cli_common.rollout_state import RolloutError, rollout_state
from controlplane.qd.local_cluster.spec import NODES_MAX
from controlplane.qd.procedures.eviction import NodeEviction, pods_of_node

__all__ = ["FAULTS", "rollout_progress", "workload_in"]

_PODS_MAX: Final = 500
_ROLLOUT_TIMEOUT_S: Final = 60.0
_DRAIN_TIMEOUT_S: Final = 60.0
_WITHIN_MAX_S: Final = 3600.0
#: Time beyond its grace period in which an evicted pod must be gone.
_REMOVAL_S: Final = 10.0
_POD_TIMEOUT_S: Final = 30.0
_POLL_S: Final = 0.05
#: Default name of the pod that ``pod-add`` creates.
_BESIDE_POD: Final = "chaos-pair"
_RESTARTED_AT: Final = "quarterdeck.dev/restarted-at"
_WORKLOAD_PARAM: Final = {
    "workload": Text("NAMESPACE/KIND/NAME of a workload of the target; default: the first", default="")
}


class Scale(Fault):
    """The workload is scaled to another number of pods."""

    name = "scale"
    pods_leave = "some"
    doc = "change the number of pods of the workload; healing restores it"
    target = ""
    params: Mapping[str, Parameter] = {
        "replicas": Whole("new number of pods", 0, _PODS_MAX),
        "times": Whole("or a factor for the current number", 1, 100, default=1),
        **_WORKLOAD_PARAM,
    }

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        given = checked(self.name, params, self.params)
        workload = _chosen(self.name, cluster, params)
        if workload.kind == "DaemonSet":
            raise ImpossibleError(f"{workload} cannot be scaled, because a DaemonSet has one pod on each node")
        now = cluster.seen.wanted_of.get(str(workload), cluster.seen.wanted)
        wanted = given.get("replicas", max(1, now * given["times"]))
        if wanted > _PODS_MAX:
            raise ConfigError(
                f"{self.name}: times is {given['times']}: that gives {wanted} pods, of at most {_PODS_MAX}"
            )
        # When the workload shrinks, some pods are deleted for a good reason, and it is not known which.
        excused = ("*",) if wanted < now else ()
        undo = (Undo(self.name, {"replicas": now, "workload": str(workload)}),)
        args = {"replicas": wanted, "workload": str(workload)}
        says = f"{_said(cluster, workload)} from {now} to {wanted} pods"
        return Injection(self.name, (), args, undo, quorum_lost=False, says=says, excused=excused)

    async def check(self, cluster: TestCluster, injection: Injection) -> None:
        workload = workload_in(injection.args)
        if not cluster.target.is_default and (scaler := await _autoscaler(cluster, workload)):
            raise ImpossibleError(
                f"{workload} cannot be scaled, because the autoscaler {scaler} would reverse the change; "
                "remove the autoscaler for this experiment"
            )

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        await self.check(cluster, injection)
        await _patch(cluster, workload_in(injection.args), {"replicas": int(injection.args["replicas"])})
        return {}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        spec = {"replicas": int(undo.args["replicas"])}
        try:
            await cluster.patiently(lambda: _patch(cluster, workload_in(undo.args), spec))
        except NotFoundError:
            pass  # the workload was deleted meanwhile


class Rollout(Fault):
    """A changed pod template replaces all pods, a few at a time."""

    name = "rollout"
    doc = "replace every pod of the workload with a rolling update; returns when it is complete"
    target = ""
    params: Mapping[str, Parameter] = {
        **_WORKLOAD_PARAM,
        "within_s": Number(
            f"time limit in seconds, {_ROLLOUT_TIMEOUT_S:g} by default", 0, _WITHIN_MAX_S, default=_ROLLOUT_TIMEOUT_S
        ),
    }

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        given = checked(self.name, params, self.params)
        workload = _chosen(self.name, cluster, params)
        within_s = given["within_s"]
        args = {"stamp": rand.token(4).hex(), "workload": str(workload), "within_s": within_s}
        says = f"a rolling update of {_said(cluster, workload)}"
        return Injection(self.name, (), args, (), quorum_lost=False, says=says, excused=("*",))

    async def check(self, cluster: TestCluster, injection: Injection) -> None:
        workload = workload_in(injection.args)
        if why := _never_rolls(await cluster.patiently(lambda: read_workload(cluster.client, workload))):
            raise ImpossibleError(f"{workload} cannot be rolled out, because {why}")

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        began_s, within_s = cluster.clock.monotonic(), injection.args["within_s"]
        await self.check(cluster, injection)
        workload = workload_in(injection.args)
        read = partial(read_workload, cluster.client, workload)
        # With the same seed, an earlier run has left the same stamp. The time makes the template differ.
        stamp = f"{injection.args['stamp']}-{cluster.clock.wall_ms()}"
        spec = {"template": {"metadata": {"annotations": {_RESTARTED_AT: stamp}}}}
        await cluster.patiently(lambda: _patch(cluster, workload, spec))
        while True:
            text, complete = rollout_progress(await cluster.patiently(read))
            if complete:
                return {"rollout_s": round(cluster.clock.monotonic() - began_s, 3)}
            if cluster.clock.monotonic() - began_s > within_s:
                raise DeviationError(f"the rollout is not complete after {within_s:g} s: {text}")
            await cluster.clock.sleep(_POLL_S)

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        """This fault needs no undo: the rollout is complete."""


class Drain(Fault):
    """A node is drained for maintenance, as by ``qd drain --ignore-daemonsets --delete-emptydir-data``. Pods without
    a controller stay, because healing could not bring them back."""

    name = "drain"
    doc = "cordon a node and evict its pods; healing makes the node schedulable again"
    target = "busiest-node"
    params: Mapping[str, Parameter] = {
        "within_s": Number(
            f"seconds in which budgets may refuse, {_DRAIN_TIMEOUT_S:g} by default",
            0,
            _WITHIN_MAX_S,
            default=_DRAIN_TIMEOUT_S,
        )
    }

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        given = checked(self.name, params, self.params)
        nodes_only(self.name, targets, cluster.seen.nodes)
        undo = tuple(Undo(self.name, {"uncordon": name}) for name in targets)
        pods = sum(1 for pod in cluster.seen.pods if pod.node in targets and not pod.deleting)
        says = f"drain {', '.join(targets)} with {pods} pods"
        args = {"within_s": given["within_s"]}
        return Injection(self.name, tuple(targets), args, undo, quorum_lost=False, says=says, excused=tuple(targets))

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        began_s = cluster.clock.monotonic()
        for name in injection.victims:
            patch = {"spec": {"unschedulable": True}}
            await cluster.patiently(lambda name=name, patch=patch: cluster.client.patch(Node, name, patch))  # type: ignore[misc]
        evictions = [NodeEviction(cluster.client, name, cluster.clock, lambda _: None) for name in injection.victims]
        for eviction in evictions:
            await _evict(cluster, eviction, injection.args["within_s"])
        evicted = sum(len(eviction.evicted) for eviction in evictions)
        return {"pods_evicted": evicted, "drained_s": round(cluster.clock.monotonic() - began_s, 3)}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        name = undo.args["uncordon"]
        try:
            await cluster.patiently(lambda: cluster.client.patch(Node, name, {"spec": {"unschedulable": None}}))
        except NotFoundError:
            pass  # the node was removed meanwhile


class NodeAdd(Fault):
    """More nodes join the cluster."""

    name = "node-add"
    doc = "start more nodes; healing removes them with their pods, but keeps a node with a volume"
    target = ""
    params: Mapping[str, Parameter] = {"count": Whole("number of nodes, 1 by default", 1, NODES_MAX, default=1)}

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        count = checked(self.name, params, self.params)["count"]
        spec, names = cluster.driver.spec, []
        for _ in range(count):
            spec, node = spec.with_node()
            names.append(node.name)
        undo = tuple(Undo(self.name, {"remove": name}) for name in names)
        says = f"{', '.join(names)} {'joins' if count == 1 else 'join'}"
        return Injection(self.name, tuple(names), {}, undo, quorum_lost=False, says=says, excused=tuple(names))

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        joined = [(await run_in_thread(cluster.local.add_node)).name for _ in injection.victims]
        if set(joined) != set(injection.victims):
            raise FaultError(f"{', '.join(joined)} joined instead of {', '.join(injection.victims)}")
        return {}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        if note := await remove_unless_needed(cluster, undo.args["remove"]):
            cluster.say(note)


class PodAdd(Fault):
    """One more pod runs that no controller manages."""

    name = "pod-add"
    pods_leave = "victims"
    doc = "add a pod like the workload's, with a second container; healing removes it"
    target = ""
    params: Mapping[str, Parameter] = {
        "name": Text(
            f"name of the pod, {_BESIDE_POD} by default; the second container is `beside`",
            NAME,
            "the name of a pod",
            default=_BESIDE_POD,
        ),
        **_WORKLOAD_PARAM,
    }

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        name = checked(self.name, params, self.params)["name"]
        workload = _chosen(self.name, cluster, params)
        if workload.kind != "Deployment":
            raise ImpossibleError(f"{self.name} needs a Deployment, but the workload is {workload}")
        undo = (Undo(self.name, {"delete": name, "workload": str(workload)}),)
        args = {"name": name, "workload": str(workload)}
        return Injection(self.name, (f"pod/{name}",), args, undo, quorum_lost=False, says=f"pod {name} joins")

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        workload = workload_in(injection.args)
        template = (await read_workload(cluster.client, workload)).spec.template
        pod = Pod(metadata=template.metadata, spec=template.spec)
        pod.metadata.name, pod.metadata.namespace = injection.args["name"], workload.namespace
        pod.metadata.annotations[ADDED_TO] = str(workload)
        pod.spec.containers.add(name="beside", image=pod.spec.containers[0].image, command=["sleep", "86400"])
        try:
            await cluster.client.create(pod)
        except (AlreadyExistsError, InvalidError) as error:
            raise ImpossibleError(f"{self.name} cannot create its pod: {error.message}; check its name") from error
        began_s = cluster.clock.monotonic()
        while not any(pod.name == injection.args["name"] for pod in cluster.pods.ready()):
            if cluster.clock.monotonic() - began_s > _POD_TIMEOUT_S:
                raise DeviationError(f"pod {injection.args['name']} is not Ready after {_POD_TIMEOUT_S:g} s")
            await cluster.clock.sleep(_POLL_S)
        return {}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        name, namespace = undo.args["delete"], workload_in(undo.args).namespace
        try:
            pod = await cluster.patiently(lambda: cluster.client.get(Pod, name, namespace=namespace))
            # Another application may have had a pod of this name. Earlier releases wrote neither of the two values.
            if pod.metadata.annotations.get(ADDED_TO) == undo.args.get("workload"):
                await cluster.patiently(lambda: cluster.client.delete(Pod, name, namespace=namespace))
        except NotFoundError:
            pass  # the pod was never created, or is already deleted


FAULTS: Final[tuple[Fault, ...]] = (Scale(), Rollout(), Drain(), NodeAdd(), PodAdd())


def workload_in(args: Mapping[str, JSON]) -> WorkloadName:
    """Return the workload that the arguments of an injection or an undo step name. The undo lists of earlier releases
    name none, and mean the default target."""
    if "workload" not in args:
        return DEFAULT_TARGET.workloads[0]
    namespace, kind, name = args["workload"].split("/")
    return WorkloadName(namespace, next(each for each in MESSAGES if each.lower() == kind), name)


def _chosen(fault: str, cluster: TestCluster, params: Mapping[str, JSON]) -> WorkloadName:
    """Return the workload that the parameter ``workload`` names. Raises ConfigError if it is outside the target."""
    if cluster.app not in {"", WORKLOAD}:
        raise ConfigError(f"{fault} changes a workload, but QD_CHAOS_APP names only pods; use QD_CHAOS_WORKLOAD")
    workloads, asked = cluster.target.workloads, str(params.get("workload") or "").lower()
    for workload in workloads:
        if asked in {"", str(workload)}:
            return workload
    raise ConfigError(f"{fault}: workload {asked!r} is not in the target, which has: {', '.join(map(str, workloads))}")


def _said(cluster: TestCluster, workload: WorkloadName) -> str:
    return workload.name if cluster.target.is_default else str(workload)


async def _patch(cluster: TestCluster, workload: WorkloadName, spec: Mapping[str, JSON]) -> None:
    kind = info_of(MESSAGES[workload.kind]).as_type
    await cluster.client.patch(kind, workload.name, {"spec": spec}, namespace=workload.namespace)


async def _autoscaler(cluster: TestCluster, workload: WorkloadName) -> str:
    """Return the name of the workload's autoscaler, or an empty string."""
    for scaler in await list_messages(cluster.client, HorizontalPodAutoscaler, workload.namespace):
        if (scaler.spec.scaleTargetRef.kind, scaler.spec.scaleTargetRef.name) == (workload.kind, workload.name):
            return scaler.metadata.name
    return ""


# -- rollouts ----------------------------------------------------------------------------------------------------------


def _never_rolls(workload: Workload) -> str:
    """Return the reason why a new template would replace no pod, or an empty string."""
    if isinstance(workload, Deployment):
        return "it is paused" if workload.spec.paused else ""
    return "its update strategy is OnDelete" if workload.spec.updateStrategy.type == "OnDelete" else ""


def rollout_progress(workload: Workload) -> tuple[str, bool]:
    """Describe a rollout, and say whether it is complete. Raises DeviationError after its progress deadline."""
    match workload:
        case Deployment():
            try:
                return rollout_state(workload)
            except RolloutError as error:
                raise DeviationError(str(error)) from error
        case StatefulSet():
            wanted, available = workload.spec.replicas, workload.status.availableReplicas
            due, updated = (
                wanted - workload.spec.updateStrategy.rollingUpdate.partition,
                workload.status.updatedReplicas,
            )
        case DaemonSet():
            wanted, available = workload.status.desiredNumberScheduled, workload.status.numberAvailable
            due, updated = wanted, workload.status.updatedNumberScheduled
    if workload.status.observedGeneration < workload.metadata.generation:
        return "its controller has not seen the new template", False
    text = f"{updated} of {due} pods are updated, and {available} of {wanted} are available"
    return text, updated >= due and available >= wanted


# -- drains ------------------------------------------------------------------------------------------------------------


async def _evict(cluster: TestCluster, eviction: NodeEviction, within_s: float) -> None:
    """Evict the pods of a node, and wait until they are gone.

    Raises:
        BlockedError: a budget still refuses after ``within_s``, or a pod has several budgets, which the API refuses.
        DeviationError: an evicted pod has outlived its grace period.
    """
    began_s = cluster.clock.monotonic()

    async def run(limit_s: float) -> list[Pod]:
        return await cluster.patiently(lambda: eviction.run(began_s + limit_s - cluster.clock.monotonic()))

    try:
        left = await run(within_s)
        if left and not eviction.refused(left):
            left = await run(within_s + max(pod.spec.terminationGracePeriodSeconds for pod in left) + _REMOVAL_S)
        refused = eviction.refused(left)
    except ApiError as error:
        if error.code is not Code.INTERNAL:
            raise
        left = await pods_of_node(cluster.client, eviction.node)
        if not (refused := [pod for pod in left if len(await _budgets(cluster, pod)) > 1]):
            raise
    if budgets := sorted({name for pod in refused for name in await _budgets(cluster, pod)}):
        raise BlockedError(eviction.node, list(map(queue_key, refused)), budgets, cluster.clock.monotonic() - began_s)
    if left:
        raise DeviationError(f"still on {eviction.node}: {', '.join(map(queue_key, left))}")


async def _budgets(cluster: TestCluster, pod: Pod) -> list[str]:
    """Return ``NAMESPACE/NAME`` of each disruption budget that guards the pod."""
    namespace = pod.metadata.namespace
    budgets = await cluster.patiently(lambda: list_messages(cluster.client, PodDisruptionBudget, namespace))
    return [
        f"{namespace}/{budget.metadata.name}"
        for budget in budgets
        if budget.spec.HasField("selector") and selector_matches_labels(budget.spec.selector, pod.metadata.labels)
    ]
