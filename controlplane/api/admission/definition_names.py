"""Refuses a CustomResourceDefinition whose kind another definition of its group has.

An object names only its API version and its kind, so two such definitions could not be told apart. Kubernetes stores
the second definition and never serves it.
"""

from __future__ import annotations

from typing import Final

from controlplane.api.admission.step import Write
from controlplane.api.kinds import ServedKinds
from controlplane.api.registry import invalid, kind_of_resource
from controlplane.api.stored.objects import ObjectStore
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.encoding.values import at
from controlplane.kube.field_errors import FieldErrors

__all__ = ["DEFINITIONS", "check_kind_is_free"]

DEFINITIONS: Final = kind_of_resource("customresourcedefinitions")


async def check_kind_is_free(store: ObjectStore, served: ServedKinds, write: Write) -> None:
    """Raise InvalidError if the kind of a new definition is taken. Definitions that this replica does not serve yet are
    not considered."""
    name = write.new.metadata.name
    group = name.partition(".")[2]
    others = {row.qualified: row.kind for row in served if row.group == group and row.qualified != name}
    wanted = at(fields_of(write.new), "spec", "names", "kind") if others else ""
    for other, kind in others.items():
        # The other definition may have been deleted a moment ago.
        if kind == wanted and (await store.find(DEFINITIONS, "", other))[0] is not None:
            faults = FieldErrors()
            faults.invalid("spec.names.kind", kind, f"is already in use by {other}")
            raise invalid(DEFINITIONS, name, faults)
