"""The kind of the group ``apiextensions.k8s.io``."""

from __future__ import annotations

import dataclasses
from typing import Final

from controlplane.api.extensions import custom_resources
from controlplane.api.kind import Kind
from controlplane.api.rules import plain_defaults
from controlplane.api.stored_columns import CREATED
from controlplane.api.workloads import stored_as_json

__all__ = ["KINDS"]

_DEFINITION: Final = stored_as_json(
    Kind(
        "apiextensions.k8s.io/v1", "CustomResourceDefinition", "customresourcedefinitions", ("crd", "crds"), False,
        with_status=True, versioned_updates=True, prefix="apiextensions.k8s.io/customresourcedefinitions",
        fill=plain_defaults.custom_resource_definition,
        default=custom_resources.default_conversion,
        carry_over=custom_resources.carry_over,
        validate_update=custom_resources.validate_update,
        on_create=custom_resources.new_definition,
        columns=(CREATED,),
    )
)  # fmt: skip

# ``stored_as_json`` adds a check against the published schema. This check takes too long for the large schemas in a
# definition, so ``custom_resources.validate`` replaces it and leaves these schemas out.
KINDS: Final = (dataclasses.replace(_DEFINITION, validate=custom_resources.validate),)
