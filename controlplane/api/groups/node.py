"""The kind of the group ``node.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api.kind import Kind
from controlplane.api.rules import node as runtime_class_rules
from controlplane.api.stored_columns import AGE, field
from controlplane.kube.kinds import names_of
from controlplane.pb.k8s.node_v1_pb2 import RuntimeClass

__all__ = ["KINDS"]

KINDS: Final = (
    Kind(
        *names_of("node.k8s.io/v1", "RuntimeClass"),
        versioned_updates=True,
        model=RuntimeClass,
        validate=runtime_class_rules.validate_runtime_class,
        validate_update=runtime_class_rules.validate_runtime_class_update,
        columns=(field("Handler", "handler"), AGE),
    ),
)  # fmt: skip
