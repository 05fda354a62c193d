"""The kind of the group ``apiregistration.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api.columns import AGE, Column
from controlplane.api.kind import Kind
from controlplane.api.rules import apiregistration as rules
from controlplane.kube.kinds import names_of
from controlplane.kube.names import check_path_segment
from controlplane.pb.k8s.apiregistration_v1_pb2 import APIService

__all__ = ["KINDS"]


def _api_server(obj: APIService) -> str:
    return f"{obj.spec.service.namespace}/{obj.spec.service.name}" if obj.spec.HasField("service") else "Local"


def _available(obj: APIService) -> str:
    for one in obj.status.conditions:
        if one.type == "Available":
            return f"{one.status} ({one.reason})" if one.reason and one.status != "True" else one.status
    return "Unknown"


KINDS: Final = (
    Kind(
        *names_of("apiregistration.k8s.io/v1", "APIService"),
        any_finalizers=True, versioned_updates=True,
        fill=rules.fill,
        on_create=rules.on_create,
        validate=rules.validate,
        validate_status=rules.validate_status,
        check_name=check_path_segment,
        prefix="apiregistration.k8s.io/apiservices",
        status_metadata=(),
        columns=(Column("Service", _api_server), Column("Available", _available), AGE),
    ),
)  # fmt: skip
