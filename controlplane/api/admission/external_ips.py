"""A role in one namespace cannot give a Service external IPs.

Every node sends the traffic for such an address and port to the Service. So it could take the connections to a machine,
a registry, a backup location, or the pods and Services of other namespaces (CVE-2020-8554).
"""

from __future__ import annotations

from controlplane.api.access.gate import Access
from controlplane.api.admission.newcomers import Newcomers
from controlplane.api.admission.step import Write
from controlplane.kube.users import Attributes
from controlplane.pb.k8s.core_v1_pb2 import Service

__all__ = ["check_external_ips"]


async def check_external_ips(access: Access, newcomers: Newcomers, write: Write) -> None:
    """Refuse a new external address or port, unless the caller may create Services in all namespaces."""
    caller = write.request.caller
    added = _frontends(write.new) - (set() if write.old is None else _frontends(write.old))
    if not added or not caller.limited or not newcomers.is_shared():
        return
    if not await access.why(caller.user, Attributes("create", "", "services")):
        raise write.forbidden(
            "a role in the namespace is not enough to add an address or a port to a Service with spec.externalIPs; "
            "use the type LoadBalancer, or ask an administrator"
        )


def _frontends(service: Service) -> set[tuple[str, int, str]]:
    spec = service.spec
    is_served = spec.type != "ExternalName"
    return {(ip, port.port, port.protocol) for ip in spec.externalIPs for port in spec.ports if is_served}
