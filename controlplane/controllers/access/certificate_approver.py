"""Approve the requests of kubelets for client certificates, as kube-controller-manager does.

The requester needs the permission to create ``certificatesigningrequests/nodeclient``. For a renewal,
``certificatesigningrequests/selfnodeclient`` is enough. All other requests wait for an administrator. These include
the requests for serving certificates, because a kubelet could ask for the address of any server.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

from controlplane.api.signing_requests import APPROVAL
from controlplane.base.security.identity import NODE_PREFIX
from controlplane.base.security.pki import SigningRequest
from controlplane.controllers.access.certificate_signer import KUBELET_SIGNER, REQUESTS, checked_request
from controlplane.controllers.base import Controller, Environment
from controlplane.kube.conditions import conditions_of
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.node_kinds import has_kubelet
from controlplane.kube.users import Attributes, UserInfo
from controlplane.pb.k8s.core_v1_pb2 import Node

__all__ = ["CertificateApprover"]

_CREATE: Final = Attributes("create", "certificates.k8s.io", "certificatesigningrequests")
#: The permission may be granted after the request was made, so the controller asks again for this long.
_PATIENCE_S: Final = 900
_RETRY_S: Final = 10.0


class CertificateApprover(Controller):
    """Approve the requests of kubelets.

    Args:
        why: returns the reason why a user may do something, or an empty string if the user may not.
    """

    name = "csrapproving"

    def __init__(self, env: Environment, why: Callable[[UserInfo, Attributes], Awaitable[str]]) -> None:
        super().__init__(env)
        self._why = why
        self._nodes = env.caches.of(Node)
        self._requests = env.caches.of(REQUESTS.as_type)
        self.enqueue_changes(self._requests)

    def keys(self) -> Iterable[str]:
        return [one.metadata.name for one in self._requests.list()]

    async def reconcile(self, key: str) -> float | None:
        request = self._requests.get(key)
        if request is None or not (name := _node_asked_for(values := fields_of(request))):
            return None
        if self.env.clock.wall_ms() // 1000 > request.metadata.creationTimestamp.seconds + _PATIENCE_S:
            return None
        if not await self._is_permitted(values["spec"], name):
            return _RETRY_S
        node = self._nodes.get(name)
        if node is not None and node.status.daemonEndpoints.kubeletEndpoint.Port and not has_kubelet(node):
            text = f'an agent runs node "{name}": give the kubelet another name, or delete that Node'
            self.env.events.event(request, "Warning", "NodeNameTaken", text)
            return _RETRY_S
        message = "Auto approving kubelet client certificate after SubjectAccessReview."
        approved = {"type": "Approved", "status": "True", "reason": "AutoApproved", "message": message}
        patch = {
            "metadata": {"resourceVersion": request.metadata.resourceVersion},
            "status": {"conditions": [approved]},
        }
        await self.env.client.patch(REQUESTS.as_type, key, patch, subresource=APPROVAL)
        return None

    async def _is_permitted(self, spec: dict[str, Any], node: str) -> bool:
        user = UserInfo(spec.get("username") or "", tuple(spec.get("groups") or ()))
        if user.name == NODE_PREFIX + node and await self._why(user, _CREATE._replace(subresource="selfnodeclient")):
            return True
        return bool(await self._why(user, _CREATE._replace(subresource="nodeclient")))


def _node_asked_for(values: dict[str, Any]) -> str:
    """Return the node of an undecided request for a kubelet's client certificate. Empty for all other requests."""
    spec = values.get("spec") or {}
    if spec.get("signerName") != KUBELET_SIGNER or conditions_of(values):
        return ""
    try:
        return SigningRequest.read(checked_request(spec)).node(serving=False)
    except ValueError:
        return ""
