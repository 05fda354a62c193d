"""The admission steps that need nothing but the written object."""

from __future__ import annotations

from typing import Final

from controlplane.api.admission.step import Write
from controlplane.api.request import CONTROL_PLANE
from controlplane.api.rules.core.pod_defaults import add_default_tolerations
from controlplane.kube.pod_mobility import is_interchangeable

__all__ = ["refuse_master_certificates", "taint_new_node", "tolerate_failed_nodes"]

_NOT_READY: Final = "node.kubernetes.io/not-ready"


async def tolerate_failed_nodes(write: Write) -> None:
    """Add tolerations that limit how long a new pod stays on a failed node, unless the pod has its own."""
    add_default_tolerations(write.new.spec, leaves_at_once=is_interchangeable(write.new))


async def taint_new_node(write: Write) -> None:
    """Keep pods off a new node until a controller has seen that it is ready. The node of an agent needs no taint,
    because the control plane creates it while the agent's session is open."""
    taints = write.new.spec.taints
    if write.request.caller is not CONTROL_PLANE and all(
        (t.key, t.effect) != (_NOT_READY, "NoSchedule") for t in taints
    ):
        taints.add(key=_NOT_READY, effect="NoSchedule")


async def refuse_master_certificates(write: Write) -> None:
    """Refuse a request for a client certificate of the group ``system:masters``, which no role can limit."""
    from cryptography import x509  # imported here because it is slow to load

    spec = write.new.spec
    if spec.signerName != "kubernetes.io/kube-apiserver-client":
        return
    try:
        subject = x509.load_pem_x509_csr(spec.request).subject
    except (ValueError, x509.InvalidVersion) as error:
        raise write.forbidden(f"failed to parse CSR: {error}") from error
    if any(one.value == "system:masters" for one in subject.get_attributes_for_oid(x509.NameOID.ORGANIZATION_NAME)):
        raise write.forbidden(
            "use of kubernetes.io/kube-apiserver-client signer with system:masters group is not allowed"
        )
