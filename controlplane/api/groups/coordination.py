"""The kind of the group ``coordination.k8s.io``."""

from __future__ import annotations

import dataclasses
from typing import Final

from controlplane.api.columns import AGE, field
from controlplane.api.json_kinds import stored_as_json
from controlplane.api.kind import Kind
from controlplane.api.rules import coordination as rules
from controlplane.kube.kinds import names_of

__all__ = ["KINDS"]

_LEASE: Final = stored_as_json(
    Kind(
        *names_of("coordination.k8s.io/v1", "Lease"),
        any_finalizers=True,
        validate=rules.validate,
        creates_on_update=True,
        versioned_updates=True,
        readers="edit", writers="edit",
        columns=(field("Holder", "spec", "holderIdentity"), AGE),
    )
)  # fmt: skip

# These rules also run if the stored Lease does not fit its message.
KINDS: Final = (
    dataclasses.replace(_LEASE, on_create=rules.drop_disabled_fields, on_update=rules.drop_disabled_fields),
)
