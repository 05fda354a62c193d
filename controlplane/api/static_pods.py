"""Read pods from a manifest for programs that run them without a control plane. The result is the same as through the
API."""

from __future__ import annotations

from controlplane.api.codec import DocumentError, decode, load_manifests
from controlplane.api.rules.core.pod_defaults import add_default_tolerations
from controlplane.base.errors import ConfigError
from controlplane.kube.errors import ApiError
from controlplane.pb.k8s.core_v1_pb2 import Pod

__all__ = ["read_pods"]


def read_pods(text: bytes) -> list[Pod]:
    """Parse the pods in a YAML or JSON text, set defaults and validate them. Raises ConfigError with the reason if that
    fails."""
    pods = []
    try:
        for manifest in load_manifests(text):
            kind, pod = (decoded := decode(manifest)).kind, decoded.message
            if not isinstance(pod, Pod):
                raise ConfigError(f"it contains a {kind.kind}: want a Pod")
            pod.metadata.namespace = pod.metadata.namespace or "default"
            pod.ClearField("status")
            kind.default(pod)
            add_default_tolerations(pod.spec)
            kind.on_create(pod)
            kind.check(pod)
            pods.append(pod)
    except (DocumentError, ApiError) as error:
        raise ConfigError(str(error)) from error
    return pods
