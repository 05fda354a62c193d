"""A leader that gives up a kubelet after 15 s without a renewed Lease, so that a short outage would cost its pods."""

from controlplane.controllers.nodes import kubelet_lifecycle, kubelet_lifecycle_decide

# Both modules import the constant. Its definition is left alone, because it also applies to agents.
for module in (kubelet_lifecycle, kubelet_lifecycle_decide):
    module.LEASE_GRACE_S = 15.0  # type: ignore[attr-defined]
