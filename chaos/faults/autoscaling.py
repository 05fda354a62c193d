"""Sets the scene for autoscaling: an application with its autoscaler, and a node group that may grow.

The fault only creates objects and changes the cloud provider's settings. The cluster itself adds pods and nodes.

Invariants: undoing deletes only a namespace that has this fault's label. It removes only nodes whose names were free
when the fault was planned, and that no pod, volume or claim of the user needs. The node group cannot remove the first
nodes, because they are annotated before it exists.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import psutil

from chaos.cluster.cluster import TestCluster, run_in_thread
from chaos.cluster.observe import DeploymentPods
from chaos.cluster.undo import JSON, FaultError, ImpossibleError, Injection, Undo
from chaos.faults import cloud_settings
from chaos.faults.added_nodes import remove_unless_needed
from chaos.faults.fault import Fault
from chaos.parameters import Parameter, Word, checked
from chaos.workload import demand_app, fetch
from chaos.workload.demand_app import APP, LABELS, NAMESPACE, NODES_ADDED_MAX, PODS_FIRST, PORT
from controlplane.base.errors import ConfigError
from controlplane.base.rand import Rand
from controlplane.client import NotFoundError
from controlplane.kube.encoding.config_file import read_settings_file
from controlplane.kube.objects import MIRROR_ANNOTATION, pod_is_finished
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, Pod, Service
from controlplane.qd.local_cluster import hints
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import ClusterSpec

__all__ = ["FAULTS", "app_address", "reload_plan", "why_not"]

_KEEP_NODE: Final = "cluster-autoscaler.kubernetes.io/scale-down-disabled"
#: The value of that annotation is always "true", so a second one tells which nodes this fault has annotated.
_KEPT_BY_US: Final = "quarterdeck.dev/kept-by-chaos"
_TIMERS: Final = {
    "scanInterval": "1s",
    "newPodScaleUpDelay": "1s",
    "scaleDownUnneededTime": "3s",
    "scaleDownDelayAfterAdd": "5s",
    "scaleDownUtilizationThreshold": 0.9,
    "maxNodeProvisionTime": "60s",
}
_TIMEOUT_S: Final = 60.0
_POLL_S: Final = 0.1
#: The Service must answer this often in a row, because each agent serves a share of its connections.
_ANSWERS: Final = 6


def why_not(local: LocalCluster) -> str | None:
    """Return the reason why this cluster cannot add nodes by itself, or None if it can."""
    if local.spec.hosts == "netns":
        return (
            f"with {hints.options(hosts='netns')}, a replica cannot start nodes; use a cluster with "
            f"{hints.options(hosts='loopback')} or {hints.options(hosts='links')}"
        )
    if not local.spec.nodes:
        return f"the application needs a node to start on: {hints.start(nodes=1)}"
    path = local.root / cloud_settings.SETTINGS
    try:
        _next_nodes(local.spec)
        if read_settings_file(path).get("instances") != "cluster.json":
            return f"the cloud provider `local` adds nodes only with `instances: cluster.json` in {path}"
    except ConfigError as error:
        return f"the cloud provider `local` cannot add {NODES_ADDED_MAX} nodes: {error}"
    return None


def reload_plan(local: LocalCluster) -> None:
    """Read the plan of the cluster again, because the node group changes it from another process."""
    local.spec = LocalCluster.open(local.root).spec


async def app_address(cluster: TestCluster) -> tuple[str, int]:
    """Return the address of the application's Service. Raises FaultError if there is none."""
    try:
        service = await cluster.patiently(lambda: cluster.client.get(Service, APP, namespace=NAMESPACE))
    except NotFoundError as error:
        raise FaultError("there is no application to request: put the action autoscaled_app first") from error
    return service.spec.clusterIP, PORT


class AutoscaledApp(Fault):
    """An application runs whose pods and nodes follow its load."""

    name = "autoscaled-app"
    prepares = True
    doc = "deploy an application with an autoscaler, and let the cluster add nodes; healing removes all of that"
    target = ""
    params: Mapping[str, Parameter] = {
        "autoscaler": Word("on, or off to leave out the HorizontalPodAutoscaler", ("on", "off"), default="on")
    }

    def missing(self, cluster: TestCluster) -> str | None:
        return why_not(cluster.local)

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        switch = checked(self.name, params, self.params)["autoscaler"]
        local = cluster.local
        first = [node.name for node in local.spec.nodes]
        group = {"min": len(first), "max": len(first) + NODES_ADDED_MAX, **_TIMERS}
        undo = {
            "namespace": NAMESPACE,
            "remove": _next_nodes(local.spec),
            "settings": cloud_settings.plan_group(local.root, group),
        }
        says = (
            f"an application of {PODS_FIRST} pods {'with' if switch == 'on' else 'without'} an autoscaler, on "
            f"{len(first)} to {len(first) + NODES_ADDED_MAX} nodes"
        )
        args = {"autoscaler": switch, "nodes": first}
        return Injection(self.name, (), args, (Undo(self.name, undo),), quorum_lost=False, says=says)

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        client, first = cluster.client, injection.args["nodes"]
        if await _namespace(cluster) is not None:
            raise ImpossibleError(f"the namespace {NAMESPACE} already exists; delete it first")
        nodes = [await cluster.patiently(partial(client.get, Node, name)) for name in first]
        for manifest in demand_app.manifests(nodes, has_images=cluster.driver.spec.has_images):
            await cluster.patiently(partial(client.apply, manifest))
        await _until_served(cluster)
        for node in nodes:
            if node.metadata.annotations.get(_KEEP_NODE) != "true":
                before = node.metadata.annotations.get(_KEEP_NODE, "")
                await _annotate(cluster, node, {_KEEP_NODE: "true", _KEPT_BY_US: before})
        cloud_settings.set_group(cluster.driver.root, injection.undo[0].args["settings"])
        if injection.args["autoscaler"] == "on":
            await cluster.patiently(partial(client.apply, demand_app.autoscaler()))
        return {}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        if copy := cloud_settings.restore(cluster.driver.root, undo.args["settings"]):
            cluster.say(f"keeping your changes of {cloud_settings.SETTINGS}; its earlier text is in {copy}")
        if await _is_ours(cluster):
            with suppress(NotFoundError):
                await cluster.patiently(lambda: cluster.client.delete(Namespace, NAMESPACE))
        await _remove_nodes(cluster, undo.args["remove"])
        deadline_s = cluster.clock.monotonic() + _TIMEOUT_S
        while await _is_ours(cluster):
            if cluster.clock.monotonic() > deadline_s:
                raise FaultError(f"{NAMESPACE} still exists after {_TIMEOUT_S:g} s; see: qd get pods -n {NAMESPACE}")
            await cluster.clock.sleep(_POLL_S)
        # The node group may have decided to grow just before its settings were restored.
        for note in await _remove_nodes(cluster, undo.args["remove"]):
            cluster.say(note)
        for node in (await cluster.patiently(lambda: cluster.client.list(Node))).items:
            if (before := node.metadata.annotations.get(_KEPT_BY_US)) is not None:
                await _annotate(cluster, node, {_KEEP_NODE: before or None, _KEPT_BY_US: None})


FAULTS: Final[tuple[Fault, ...]] = (AutoscaledApp(),)


def _next_nodes(spec: ClusterSpec) -> list[str]:
    """Return the names that the added nodes will get. Raises ConfigError if the cluster cannot have that many."""
    names = []
    for _ in range(NODES_ADDED_MAX):
        spec, node = spec.with_node()
        names.append(node.name)
    return names


async def _annotate(cluster: TestCluster, node: Node, annotations: Mapping[str, str | None]) -> None:
    patch = {"metadata": {"annotations": annotations}}
    await cluster.patiently(lambda: cluster.client.patch(Node, node.metadata.name, patch))


async def _namespace(cluster: TestCluster) -> Namespace | None:
    try:
        return await cluster.patiently(lambda: cluster.client.get(Namespace, NAMESPACE))
    except NotFoundError:
        return None


async def _is_ours(cluster: TestCluster) -> bool:
    """Whether the application's namespace exists, and was created by this fault."""
    found = await _namespace(cluster)
    return found is not None and LABELS.items() <= dict(found.metadata.labels).items()


async def _until_served(cluster: TestCluster) -> None:
    """Wait until the first pods are Ready and the Service answers. Raises ImpossibleError."""
    clock = cluster.clock
    deadline_s = clock.monotonic() + _TIMEOUT_S
    watch = DeploymentPods(cluster.client, namespace=NAMESPACE, label_selector="", clock=clock, rand=cluster.rand)
    async with watch as pods:
        if await pods.until(lambda: len(pods.ready()) >= PODS_FIRST, _TIMEOUT_S) is None:
            placed = sum(bool(pod.node) for pod in pods.views())
            raise ImpossibleError(
                f"the application needs {PODS_FIRST} pods, but after {_TIMEOUT_S:g} s only {placed} have a node and "
                f"{len(pods.ready())} are Ready; each pod requests up to 40 % of a node's memory"
            )
    address, answers = await app_address(cluster), 0
    while answers < _ANSWERS:
        failure = await fetch(*address, timeout_s=_TIMEOUT_S)
        answers = 0 if failure else answers + 1
        if failure and clock.monotonic() > deadline_s:
            raise ImpossibleError(f"the application's Service does not answer: {failure}")
        await clock.sleep(_POLL_S if failure else 0)


async def _remove_nodes(cluster: TestCluster, names: Sequence[str]) -> list[str]:
    """Remove those of these nodes that exist, after the node group's last command has ended. Return a note for each
    node that stays."""
    local, deadline_s = cluster.local, cluster.clock.monotonic() + _TIMEOUT_S
    while await run_in_thread(_is_changing_nodes, local.root):
        if cluster.clock.monotonic() > deadline_s:
            raise FaultError(f"the node group is still adding or removing a node after {_TIMEOUT_S:g} s")
        await cluster.clock.sleep(_POLL_S)
    reload_plan(local)
    return [note for name in names if (note := await remove_unless_needed(cluster, name, _is_users_pod))]


def _is_users_pod(pod: Pod) -> bool:
    meta = pod.metadata
    is_ours = meta.namespace == NAMESPACE and LABELS.items() <= dict(meta.labels).items()
    is_daemon = MIRROR_ANNOTATION in meta.annotations or any(o.kind == "DaemonSet" for o in meta.ownerReferences)
    return not (is_ours or is_daemon or pod_is_finished(pod))


def _is_changing_nodes(root: Path) -> bool:
    """Whether the cloud provider of this cluster runs ``qd local add-node`` or ``remove-node``."""
    for process in psutil.process_iter(["cmdline"]):
        if {"add-node", "remove-node"} & set(process.info["cmdline"] or ()):
            with suppress(psutil.NoSuchProcess, psutil.AccessDenied):  # it has ended, or belongs to another account
                if process.environ().get("QD_FOLDER") == str(root.resolve()):
                    return True
    return False
