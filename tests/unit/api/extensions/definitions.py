"""CustomResourceDefinitions for tests."""

from __future__ import annotations

from typing import Any

from controlplane.api.rules import apiextensions
from controlplane.kube.encoding.unstructured import set_fields
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured


def defaulted_definition(schema: Any) -> Unstructured:
    """Return a definition with this schema and with its defaults."""
    definition = Unstructured()
    set_fields(definition, {"spec": {"versions": [{"schema": {"openAPIV3Schema": schema}}]}})
    apiextensions.default(definition)
    return definition
