"""The kind of the group ``node.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api.columns import AGE, field
from controlplane.api.kind import Kind
from controlplane.api.rules import node as rules
from controlplane.kube.kinds import names_of
from controlplane.kube.validation import immutable_fields

__all__ = ["KINDS"]

KINDS: Final = (
    Kind(
        *names_of("node.k8s.io/v1", "RuntimeClass"),
        any_finalizers=True, creates_on_update=True, versioned_updates=True,
        validate=rules.validate_runtime_class,
        validate_update=immutable_fields("handler"),  # pods already run with it
        warnings=rules.runtime_class_warnings,
        columns=(field("Handler", "handler"), AGE),
    ),
)  # fmt: skip
