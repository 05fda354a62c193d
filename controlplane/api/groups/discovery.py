"""The kind of the group ``discovery.k8s.io``."""

from __future__ import annotations

from typing import Any, Final

from controlplane.api.columns import AGE, Column, field, some_of
from controlplane.api.kind import Kind
from controlplane.api.rules import discovery as rules
from controlplane.kube.kinds import names_of
from controlplane.kube.validation import immutable_fields

__all__ = ["KINDS"]


def _ports(obj: Any) -> str:
    return some_of([str(port.port) if port.HasField("port") else port.name or "*" for port in obj.ports]) or "<unset>"


def _addresses(obj: Any) -> str:
    """All addresses, ready or not, as in kubectl. ``-o yaml`` shows which ones are ready."""
    return some_of([address for endpoint in obj.endpoints for address in endpoint.addresses]) or "<unset>"


KINDS: Final = (
    Kind(
        *names_of("discovery.k8s.io/v1", "EndpointSlice"),
        default=rules.default_endpoint_slice,
        on_create=rules.prepare_new_endpoint_slice,
        on_update=rules.prepare_endpoint_slice_update,
        validate=rules.validate_endpoint_slice,
        validate_update=immutable_fields("addressType"),
        warnings=rules.endpoint_slice_warnings,
        desired=("endpoints", "ports", "metadata.labels"),
        readers="view",
        columns=(field("AddressType", "addressType"), Column("Ports", _ports), Column("Endpoints", _addresses), AGE),
    ),
)  # fmt: skip
