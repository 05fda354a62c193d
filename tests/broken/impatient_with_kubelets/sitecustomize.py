"""A leader that gives up a kubelet after 15 s without a renewed Lease, so that a short outage would cost its pods."""

from controlplane.controllers.nodes import kubelet_lifecycle_decide

kubelet_lifecycle_decide.LEASE_GRACE_S = 15.0  # type: ignore[attr-defined]
