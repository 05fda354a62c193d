"""The kind of the group ``apiextensions.k8s.io``."""

from __future__ import annotations

from functools import partial
from typing import Final

from controlplane.api.columns import CREATED
from controlplane.api.kind import Kind
from controlplane.api.rules import apiextensions as rules
from controlplane.kube.encoding.schema import published
from controlplane.kube.kinds import names_of

__all__ = ["KINDS"]

_NAMES: Final = names_of("apiextensions.k8s.io/v1", "CustomResourceDefinition")

KINDS: Final = (
    Kind(
        *_NAMES,
        desired=("spec",), any_finalizers=True,
        with_status=True, versioned_updates=True, prefix="apiextensions.k8s.io/customresourcedefinitions",
        schema=partial(published, *_NAMES[:2]),
        fill=rules.fill,
        default=rules.default,
        on_create=rules.accept,
        on_update=rules.on_update,
        on_status=rules.on_status,
        validate=rules.validate,
        ask_rules=rules.validate_change,
        columns=(CREATED,),
    ),
)  # fmt: skip
