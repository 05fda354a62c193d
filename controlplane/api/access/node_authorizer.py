"""The node authorizer: which requests a kubelet may make without a role. ``node_restriction`` checks what it writes.

A kubelet is the user ``system:node:NAME`` in the group ``system:nodes``. It may use its own Node, Lease, CSINode and
pods, and read the objects that these pods refer to. See https://kubernetes.io/docs/reference/access-authn-authz/node/.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, Final

from controlplane.api.access.node_access import names_in, why_not_for_pod
from controlplane.api.access.node_certificates import why_not_for_own_pod
from controlplane.api.kind import Kind
from controlplane.api.kinds import ServedKinds
from controlplane.api.stored.listing import list_page
from controlplane.api.stored.objects import ObjectStore
from controlplane.base.security.identity import NODE_PREFIX, NODES
from controlplane.kube.encoding.jsonpb import to_json
from controlplane.kube.objects import MIRROR_ANNOTATION
from controlplane.kube.users import Attributes, UserInfo
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume, Pod
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = ["NodeAuthorizer", "node_of"]

_LEASE_NAMESPACE: Final = "kube-node-lease"
_READ: Final = ("get", "list", "watch")
_CHANGE: Final = ("update", "patch")

#: Verbs by API group and resource.
_Verbs = dict[tuple[str, str], tuple[str, ...]]

#: Verbs on all objects. The name of a new object is not in the URL, so ``node_restriction`` checks it.
_ALL: Final[_Verbs] = {
    ("", "events"): ("create", *_CHANGE),
    ("", "nodes"): ("create",),
    ("", "pods"): ("create",),
    ("", "services"): _READ,
    ("authentication.k8s.io", "tokenreviews"): ("create",),
    ("authorization.k8s.io", "subjectaccessreviews"): ("create",),
    ("certificates.k8s.io", "certificatesigningrequests"): ("create", *_READ),
    ("certificates.k8s.io", "clustertrustbundles"): _READ,
    ("certificates.k8s.io", "podcertificaterequests"): ("create",),
    ("coordination.k8s.io", "leases"): ("create",),
    ("node.k8s.io", "runtimeclasses"): _READ,
    ("storage.k8s.io", "csidrivers"): _READ,
    ("storage.k8s.io", "csinodes"): ("create",),
}
#: Verbs on the object that has the node's name.
_OWN: Final[_Verbs] = {
    ("", "nodes"): (*_READ, *_CHANGE),
    ("", "nodes/status"): _CHANGE,
    ("coordination.k8s.io", "leases"): ("get", *_CHANGE),
    ("storage.k8s.io", "csinodes"): ("get", "delete", *_CHANGE),
}
#: Verbs of requests that select the node by ``spec.nodeName``.
_SELECTED: Final[_Verbs] = {
    ("", "pods"): ("list", "watch"),
    ("certificates.k8s.io", "podcertificaterequests"): ("list", "watch"),
    ("resource.k8s.io", "resourceslices"): ("deletecollection",),
}
#: Verbs on the pods of the node.
_PODS: Final[_Verbs] = {("", "pods"): ("get", "delete"), ("", "pods/status"): _CHANGE}
#: Verbs on the objects that the pods of the node refer to, directly or through a volume.
_REFERENCED: Final[_Verbs] = {
    ("", "configmaps"): _READ,
    ("", "persistentvolumeclaims"): ("get",),
    ("", "persistentvolumeclaims/status"): _CHANGE,
    ("", "persistentvolumes"): ("get",),
    ("", "secrets"): _READ,
    ("", "serviceaccounts"): ("get",),
    ("", "serviceaccounts/token"): ("create",),
    ("certificates.k8s.io", "podcertificaterequests"): ("get",),
    ("storage.k8s.io", "volumeattachments"): ("get",),
}


def node_of(user: UserInfo) -> str:
    """Return the name of the node that a user stands for, or an empty string."""
    return user.name.removeprefix(NODE_PREFIX) if user.name.startswith(NODE_PREFIX) and NODES in user.groups else ""


class NodeAuthorizer:
    """Decides the requests of kubelets. The methods raise ApiError if the store cannot be read."""

    def __init__(self, store: ObjectStore, kinds: ServedKinds) -> None:
        self._store = store
        self._pods = kinds.of_resource("pods")
        self._volumes = kinds.of_resource("persistentvolumes")
        self._kinds = kinds

    async def allows(self, node: str, asked: Attributes) -> bool:
        """Return whether a node may make a request."""
        verb, key = asked.verb, (asked.group, asked.path)
        if asked.resource == "leases" and asked.namespace != _LEASE_NAMESPACE:
            return False
        if verb in _ALL.get(key, ()) or (verb in _OWN.get(key, ()) and asked.name == node):
            return True
        if verb in _SELECTED.get(key, ()) and asked.selected_node == node:
            return True
        is_for_pod = verb in _PODS.get(key, ())
        if not asked.name or not (is_for_pod or verb in _REFERENCED.get(key, ())):
            return False
        check = self._is_own_pod if is_for_pod else self._is_referenced
        # A lagging replica may not know a new pod yet, so a refusal needs a read with a quorum.
        return await check(node, asked, serializable=True) or await check(node, asked, serializable=False)

    async def why_no_token(self, node: str, request: api_pb2.CreateTokenRequest) -> str:
        """Return why a node may not get a token of a service account, or an empty string if it may."""
        if not (request.for_pod and request.pod_uid):
            return "a node gets only tokens that are bound to the name and uid of a pod"
        stored = await self._store.require(self._pods, request.namespace, request.for_pod)
        return why_not_for_pod(node, stored.message(), request)

    async def why_no_certificate(self, node: str, request: Any) -> str:
        """Return why a node may not create a PodCertificateRequest, or an empty string if it may."""

        async def get(resource: str, namespace: str, name: str) -> Any:
            return (await self._store.require(self._kinds.of_resource(resource), namespace, name)).message()

        return await why_not_for_own_pod(node, request.metadata, to_json(request.spec), get)

    async def _is_own_pod(self, node: str, asked: Attributes, *, serializable: bool) -> bool:
        stored = await self._store.get(self._pods, asked.namespace, asked.name, serializable=serializable)
        if stored is None:
            # A kubelet repeats a write until it gets NotFound. The write itself checks a pod that appears meanwhile.
            return asked.verb != "get" and not serializable
        return bool(stored.message().spec.nodeName == node)

    async def _is_referenced(self, node: str, asked: Attributes, *, serializable: bool) -> bool:
        resource, namespace, name = asked.resource, asked.namespace, asked.name
        if resource in ("podcertificaterequests", "volumeattachments"):
            stored = await self._store.get(
                self._kinds.of_resource(resource), namespace, name, serializable=serializable
            )
            return stored is not None and stored.message().spec.nodeName == node
        if resource == "persistentvolumes":
            volume = await self._store.get(self._volumes, "", name, serializable=serializable)
            if volume is None:
                return False
            claim = volume.message().spec.claimRef
            resource, namespace, name = "persistentvolumeclaims", claim.namespace, claim.name
        if await self._is_in_pod(node, resource, namespace, name, serializable):
            return True
        if resource == "secrets" and namespace:
            async for one in self._all(
                self._volumes, "", lambda pv: (namespace, name) in _secrets_of(pv), serializable
            ):
                claim = one.spec.claimRef
                if await self._is_in_pod(node, "persistentvolumeclaims", claim.namespace, claim.name, serializable):
                    return True
        return False

    async def _is_in_pod(self, node: str, resource: str, namespace: str, name: str, serializable: bool) -> bool:
        """Whether a pod of the node names an object. Mirror pods do not count, because the node itself writes those."""

        def is_own(pod: Pod) -> bool:
            return pod.spec.nodeName == node and MIRROR_ANNOTATION not in pod.metadata.annotations

        pods = self._all(self._pods, namespace, is_own, serializable)
        return bool(namespace and name) and any([name in names_in(pod, resource) async for pod in pods])

    async def _all(
        self, kind: Kind, namespace: str, matches: Callable[[Any], bool], serializable: bool
    ) -> AsyncIterator[Any]:
        token = ""
        while True:
            page = await list_page(
                self._store.kv, kind, namespace, matches=matches, continue_token=token, serializable=serializable
            )
            for one in page.objects():
                yield one
            if not (token := page.continue_token):
                return


def _secrets_of(volume: PersistentVolume) -> Iterator[tuple[str, str]]:
    """Yield the namespaces and names of the Secrets for mounting a volume, but not those of a CSI controller."""
    source, default = volume.spec.persistentVolumeSource, volume.spec.claimRef.namespace
    yield source.azureFile.secretNamespace or default, source.azureFile.secretName
    for _, driver in source.ListFields():
        for field in ("secretRef", "nodeStageSecretRef", "nodePublishSecretRef", "nodeExpandSecretRef"):
            if reference := getattr(driver, field, None):
                yield reference.namespace or default, reference.name
