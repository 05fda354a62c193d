"""The kind of the group ``apiextensions.k8s.io``."""

from __future__ import annotations

import dataclasses
from typing import Final

from controlplane.api.extensions import custom_resources
from controlplane.api.json_kinds import stored_as_json
from controlplane.api.kind import Kind
from controlplane.api.stored_columns import CREATED
from controlplane.kube.kinds import names_of

__all__ = ["KINDS"]

_DEFINITION: Final = stored_as_json(
    Kind(
        *names_of("apiextensions.k8s.io/v1", "CustomResourceDefinition"),
        desired=("spec",), any_finalizers=True,
        with_status=True, versioned_updates=True, prefix="apiextensions.k8s.io/customresourcedefinitions",
        fill=custom_resources.fill_custom_resource_definition,
        default=custom_resources.default_conversion,
        carry_over=custom_resources.carry_over,
        validate_update=custom_resources.validate_update,
        on_create=custom_resources.new_definition,
        columns=(CREATED,),
    )
)  # fmt: skip

# ``stored_as_json`` adds a check against the published schema. This check takes too long for the large schemas in a
# definition, so ``custom_resources.validate`` replaces it and leaves these schemas out.
KINDS: Final = (
    dataclasses.replace(_DEFINITION, validate=custom_resources.validate, validate_status=custom_resources.validate),
)
