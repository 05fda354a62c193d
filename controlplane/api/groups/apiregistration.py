"""The kind of the group ``apiregistration.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api.columns import AGE, Values, text
from controlplane.api.kind import Kind
from controlplane.api.rules import apiregistration as rules
from controlplane.kube.encoding.values import at
from controlplane.kube.kinds import names_of
from controlplane.kube.names import check_path_segment
from controlplane.pb.k8s.apiregistration_v1_pb2 import APIService

__all__ = ["KINDS"]


def _api_server(values: Values) -> str:
    found = at(values, "spec", "service")
    return f"{found.get('namespace')}/{found.get('name')}" if found else "Local"


def _available(values: Values) -> str:
    conditions = at(values, "status", "conditions") or ()
    found = next((one for one in conditions if one.get("type") == "Available"), {"status": "Unknown"})
    reason = found.get("reason")
    return f"{found['status']} ({reason})" if reason and found["status"] != "True" else found["status"]


KINDS: Final = (
    Kind(
        *names_of("apiregistration.k8s.io/v1", "APIService"),
        model=APIService,
        any_finalizers=True, versioned_updates=True,
        fill=rules.fill,
        on_create=rules.on_create,
        validate=rules.validate,
        validate_status=rules.validate_status,
        with_status=True, check_name=check_path_segment,
        prefix="apiregistration.k8s.io/apiservices",
        status_metadata=(),
        columns=(text("Service", _api_server), text("Available", _available), AGE),
    ),
)  # fmt: skip
