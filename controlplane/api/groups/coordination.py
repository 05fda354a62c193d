"""The kind of the group ``coordination.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api.kind import Kind
from controlplane.api.stored_columns import AGE, field
from controlplane.kube.kinds import names_of

__all__ = ["KINDS"]

KINDS: Final = (
    Kind(
        *names_of("coordination.k8s.io/v1", "Lease"),
        creates_on_update=True,
        versioned_updates=True,
        readers="edit", writers="edit",
        columns=(field("Holder", "spec", "holderIdentity"), AGE),
    ),
)  # fmt: skip
