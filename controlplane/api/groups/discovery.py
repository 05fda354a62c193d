"""The kind of the group ``discovery.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api import columns
from controlplane.api.columns import Columns
from controlplane.api.kind import Kind
from controlplane.api.rules import discovery as rules
from controlplane.kube.kinds import names_of

__all__ = ["KINDS"]

KINDS: Final = (
    Kind(
        *names_of("discovery.k8s.io/v1", "EndpointSlice"),
        default=rules.default_endpoint_slice,
        on_create=rules.prepare_new_endpoint_slice,
        on_update=rules.prepare_endpoint_slice_update,
        validate=rules.validate_endpoint_slice,
        validate_update=rules.validate_endpoint_slice_update,
        warnings=rules.endpoint_slice_warnings,
        desired=("endpoints", "ports", "metadata.labels"),
        readers="view",
        table=Columns(("Name", "AddressType", "Ports", "Endpoints", "Age"), columns.endpoint_slice_row),
    ),
)  # fmt: skip
