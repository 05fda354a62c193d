"""Extension API servers, as APIServices describe them. This module does no I/O."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from controlplane.api.registry import BUILT_IN, kind_of_resource
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = [
    "API_SERVICES",
    "AUTOMANAGED",
    "SETTINGS",
    "ExtensionServer",
    "availability_of",
    "extension_server_of",
    "is_automanaged",
]

API_SERVICES: Final = kind_of_resource("apiservices")
#: The label of APIServices that the control plane creates and deletes.
AUTOMANAGED: Final = "kube-aggregator.kubernetes.io/automanaged"
#: The namespace and name of the ConfigMap that tells extension servers how to authenticate their callers.
SETTINGS: Final = ("kube-system", "extension-apiserver-authentication")
#: The control plane needs these APIs itself, so no extension server can replace them.
_BUILT_IN_VERSIONS: Final = frozenset(
    {*(kind.api_version for kind in BUILT_IN), "authentication.k8s.io/v1", "authorization.k8s.io/v1"}
)


@dataclass(frozen=True, slots=True)
class ExtensionServer:
    """The server of one API group and version.

    Attributes:
        namespace, service, port: the Service of the server.
        ca_bundle: the authorities of the server's certificate, in base64. Empty: those of the replica's machine.
        is_insecure: whether every certificate is accepted.
        group_priority, version_priority: higher numbers come first in discovery.
        is_available: whether the APIService has the condition Available.
    """

    group: str
    version: str
    namespace: str
    service: str
    port: int
    ca_bundle: str
    is_insecure: bool
    group_priority: int
    version_priority: int
    is_available: bool

    @property
    def api_version(self) -> str:
        """The ``apiVersion`` of the server's objects."""
        return f"{self.group}/{self.version}" if self.group else self.version

    @property
    def host(self) -> str:
        """The name that the server's certificate must contain."""
        return f"{self.service}.{self.namespace}.svc"

    @property
    def replaces_built_in(self) -> bool:
        """Whether the control plane serves this API itself. Such a server gets no requests."""
        return self.api_version in _BUILT_IN_VERSIONS


def extension_server_of(api_service: Unstructured) -> ExtensionServer | None:
    """Read an APIService. Returns None if it is local, or if it was written without the API and lacks fields."""
    try:
        spec = fields_of(api_service)["spec"]
        return ExtensionServer(
            group=str(spec.get("group", "")),
            version=str(spec["version"]),
            namespace=str(spec["service"]["namespace"]),
            service=str(spec["service"]["name"]),
            port=int(spec["service"].get("port", 443)),
            ca_bundle=str(spec.get("caBundle") or ""),
            is_insecure=spec.get("insecureSkipTLSVerify") is True,
            group_priority=int(spec["groupPriorityMinimum"]),
            version_priority=int(spec["versionPriority"]),
            is_available=availability_of(api_service).get("status") == "True",
        )
    except AttributeError, KeyError, TypeError, ValueError:
        return None


def is_automanaged(api_service: Unstructured) -> bool:
    """Whether the control plane owns an APIService. It stops owning one when a user adds a Service."""
    return AUTOMANAGED in api_service.metadata.labels and extension_server_of(api_service) is None


def availability_of(api_service: Unstructured) -> dict[str, Any]:
    """The condition Available of an APIService. Empty if there is none."""
    conditions = fields_of(api_service).get("status", {}).get("conditions") or ()
    return next((one for one in conditions if one.get("type") == "Available"), {})
