"""Conflicts of server-side apply with managers that use another version of a kind with a conversion webhook.

The fields of a manager are paths in the version that it has used. ``server_side_apply`` compares paths in the version
of the request, so it misses the fields that have another name there. This module converts the object before and after
the apply to the version of each such manager, and compares them again.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from controlplane.api.extensions.conversion_review import Values
from controlplane.api.patches.managed_fields import (
    FieldManager,
    difference,
    fields_of,
    in_order,
    read_owners,
    write_owners,
)
from controlplane.api.patches.server_side_apply import conflict_error
from controlplane.api.registry import Kind
from controlplane.api.stored.conversion import Converter
from controlplane.base.cooperative import call_cooperatively
from controlplane.kube.encoding.unstructured import to_values
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["take_from_other_versions"]


async def take_from_other_versions(
    converter: Converter, kind: Kind, new: Unstructured, old: Unstructured, *, force: bool
) -> None:
    """Update the managed fields of ``new``: managers of other versions lose the fields that the apply changes.

    Raises:
        ConflictError: such a manager owns a changed field, and the apply is not forced.
        ApiError: the conversion webhook fails.
    """
    if kind.conversion is None or (new.fields, new.status) == (old.fields, old.status):
        return
    owners, size_bytes = read_owners(new.metadata), new.ByteSize() + old.ByteSize()
    versions = {owner.api_version for owner in owners} & kind.conversion.versions.keys()
    for other in map(kind.in_version, sorted(versions - {kind.api_version})):
        before, after = [
            (await converter.convert([await call_cooperatively(size_bytes, to_values, obj)], other, size_bytes))[0]
            for obj in (old, new)
        ]
        owners = await call_cooperatively(size_bytes, _remaining, owners, other, before, after, force=force)
        write_owners(new.metadata, owners)


def _remaining(
    owners: Sequence[FieldManager], kind: Kind, before: Values, after: Values, *, force: bool
) -> tuple[FieldManager, ...]:
    """Return the owners after a change of an object in the version of ``kind``."""
    schema = None if kind.schema is None else kind.schema()
    # Metadata has the same paths in all versions, so it is compared already.
    changed, gone = difference(*(fields_of({**values, "metadata": {}}, schema) for values in (before, after)))
    affected = [owner for owner in owners if owner.api_version == kind.api_version]
    conflicts = [(owner, path) for owner in affected for path in sorted(owner.fields & changed, key=in_order)]
    if conflicts and not force:
        raise conflict_error(conflicts)
    left = (replace(owner, fields=owner.fields - changed - gone) if owner in affected else owner for owner in owners)
    return tuple(owner for owner in left if owner.fields)
