"""Faults of Kubernetes' kubelets. Two machines join with kubeadm, and the kubelet of the first one then fails.

The workload of the experiments runs programs of the host, which a kubelet cannot do. So the kubelets get their own
Deployment. Its one pod starts on the first machine, and tolerates an unreachable node for only a second.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final

from chaos.cluster import kubelet_machine
from chaos.cluster.cluster import NAMESPACE, TestCluster, run_in_thread
from chaos.cluster.kubelet_machine import KubeletMachine
from chaos.cluster.undo import JSON, DeviationError, FaultError, Injection, Undo
from chaos.faults.added_nodes import set_cordon, user_of
from chaos.faults.fault import Fault
from chaos.parameters import Parameter, checked
from controlplane.base.errors import StatusError
from controlplane.base.rand import Rand
from controlplane.client import ApiClient
from controlplane.client.interface import NotFoundError
from controlplane.kube.objects import node_is_ready, pod_is_ready
from controlplane.pb.k8s.apps_v1_pb2 import Deployment
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.qd.local_cluster import hints
from controlplane.qd.local_cluster.containerd_image import IMAGE
from controlplane.qd.local_cluster.faults.hosts import Hosts
from controlplane.qd.machine.kubeadm import KubeletTokens, kubeadm_command

__all__ = ["FAULTS", "FIRST", "has_moved", "is_given_up", "is_replaced"]

FIRST, _SECOND = "kubelet-1", "kubelet-2"
#: The numbers of the machines' hosts. They are above those of all nodes.
_HOSTS: Final = {FIRST: 249, _SECOND: 250}
_WORKLOAD: Final = "on-kubelets"
_JOIN_S: Final = 300.0
_POLL_S: Final = 0.5


class KubeletFault(Fault):
    """The requirements that all faults of kubelets share."""

    target = ""
    params: Mapping[str, Parameter] = {}

    def missing(self, cluster: TestCluster) -> str | None:
        spec = cluster.driver.spec
        if spec.hosts != "netns" or not spec.tls:
            return f"kubelets need a cluster with TLS and {hints.options(hosts='netns')} (root)"
        return kubelet_machine.missing(cluster.driver.root)


class KubeletAdd(KubeletFault):
    """Two machines join with ``kubeadm join``."""

    name = "kubelet-add"
    doc = "two machines join with kubeadm, and the first runs a pod; healing removes them unless one has a volume"

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        names, says = tuple(_HOSTS), f"{FIRST} and {_SECOND} join"
        return Injection(self.name, names, {}, (Undo(self.name, {}),), quorum_lost=False, says=says, excused=names)

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        client = cluster.client
        endpoint, authorities = cluster.driver.spec.endpoints[0], cluster.driver.pki.admin.ca.read_bytes()
        token = await KubeletTokens(client, clock=cluster.clock, rand=cluster.rand).create(endpoint, authorities, 900)
        command = kubeadm_command(endpoint, token, authorities)
        await run_in_thread(_hosts(cluster).ensure)
        await _join(cluster, FIRST, command)
        await client.create(_deployment())
        await _wait(cluster, lambda: _runs_only_on(client, FIRST), f"the pod on {FIRST}")
        await _join(cluster, _SECOND, command)
        return {}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        # Invariant: the files of a machine are deleted only if no volume needs it after its node was cordoned.
        for name in _HOSTS:
            await set_cordon(cluster, name, wanted=True)
        for name in _HOSTS:
            if user := await user_of(cluster, name, _has_host_path):
                raise FaultError(
                    f"{name} stays, because {user} needs it; save its data, delete it, and run: qd chaos heal"
                )
        for name in _HOSTS:
            await run_in_thread(_machine(cluster, name).halt)

        async def delete() -> None:
            with suppress(NotFoundError):
                await cluster.client.delete(Deployment, _WORKLOAD, namespace=NAMESPACE)
            for name in _HOSTS:
                with suppress(NotFoundError):
                    await cluster.client.delete(Node, name)
            for pod in await _pods(cluster.client):
                with suppress(NotFoundError):
                    await cluster.client.delete(Pod, pod.metadata.name, namespace=NAMESPACE, grace_period_s=0)

        await cluster.patiently(delete)


class KubeletFailure(KubeletFault):
    """The first kubelet falls silent by one command on its machine, and returns by another. Its pod keeps running."""

    def __init__(self, name: str, what: str, begin: str, end: str) -> None:
        self.name = name
        self.doc = f"the first kubelet of kubelet-add is {what} until healed"
        self._what, self._begin, self._end = what, begin, end

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        undo, says = (Undo(self.name, {}),), f"{FIRST} is {self._what}"
        return Injection(self.name, (FIRST,), {}, undo, quorum_lost=False, says=says, excused=(FIRST,))

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        await run_in_thread(_machine(cluster, FIRST).ok, self._begin)
        return {}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        if (machine := _machine(cluster, FIRST)).is_up:
            await run_in_thread(machine.ok, self._end)


FAULTS: Final[tuple[Fault, ...]] = (
    KubeletAdd(),
    KubeletFailure("kubelet-kill", "killed", kubelet_machine.KILL, kubelet_machine.RESTART),
    KubeletFailure("kubelet-cut-off", "cut off from the API", kubelet_machine.CUT_OFF, kubelet_machine.RECONNECT),
)


async def has_moved(client: ApiClient) -> bool:
    """Report whether the first node is Ready without its pod, and the replacement is Ready on the second node."""
    return await _is_ready(client, FIRST) and await _runs_only_on(client, _SECOND)


async def is_given_up(client: ApiClient) -> bool:
    """Report whether the first node is no longer Ready. Raises ApiError."""
    return not node_is_ready(await client.get(Node, FIRST))


async def is_replaced(client: ApiClient) -> bool:
    """Report whether a pod is Ready on the second node. Raises ApiError."""
    return any(pod.spec.nodeName == _SECOND and pod_is_ready(pod) for pod in await _pods(client))


def _has_host_path(pod: Pod) -> bool:
    """Whether a pod may keep files on its machine. The files of a DaemonSet belong to the node, and go with it."""
    is_daemon = any(owner.kind == "DaemonSet" for owner in pod.metadata.ownerReferences)
    return not is_daemon and any(volume.volumeSource.HasField("hostPath") for volume in pod.spec.volumes)


def _hosts(cluster: TestCluster) -> Hosts:
    local = cluster.local
    return Hosts(_HOSTS, network=local.spec.network, owner=str(local.root.resolve()), pods=local.spec.cluster_cidr)


def _machine(cluster: TestCluster, name: str) -> KubeletMachine:
    return KubeletMachine(cluster.driver.root / "kubelets" / name, _hosts(cluster), name)


async def _join(cluster: TestCluster, name: str, command: str) -> None:
    machine = _machine(cluster, name)
    await run_in_thread(machine.boot)
    await run_in_thread(machine.ok, command)
    await _wait(cluster, lambda: _is_ready(cluster.client, name), f"node {name}")


async def _wait(cluster: TestCluster, is_ready: Callable[[], Awaitable[bool]], what: str) -> None:
    deadline_s = cluster.clock.monotonic() + _JOIN_S
    while not await is_ready():
        if cluster.clock.monotonic() > deadline_s:
            raise DeviationError(f"{what} is not Ready after {_JOIN_S:g} s")
        await cluster.clock.sleep(_POLL_S)


async def _is_ready(client: ApiClient, name: str) -> bool:
    try:
        return node_is_ready(await client.get(Node, name))
    except StatusError:
        return False  # the node is not registered yet, or no replica answers; the caller asks again


async def _runs_only_on(client: ApiClient, node: str) -> bool:
    return [(pod.spec.nodeName, pod_is_ready(pod)) for pod in await _pods(client)] == [(node, True)]


async def _pods(client: ApiClient) -> Sequence[Pod]:
    return (await client.list(Pod, namespace=NAMESPACE, label_selector=f"app={_WORKLOAD}")).items


def _deployment() -> Deployment:
    made = Deployment()
    made.metadata.name, made.metadata.namespace = _WORKLOAD, NAMESPACE
    made.spec.selector.matchLabels["app"] = made.spec.template.metadata.labels["app"] = _WORKLOAD
    spec = made.spec.template.spec
    spec.containers.add(name="main", image=IMAGE, command=["sleep", "86400"])
    spec.terminationGracePeriodSeconds = 1
    spec.tolerations.add(
        key="node.kubernetes.io/unreachable", operator="Exists", effect="NoExecute", tolerationSeconds=1
    )
    term = spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms.add()
    term.matchExpressions.add(key="kubernetes.io/hostname", operator="In", values=list(_HOSTS))
    return made
