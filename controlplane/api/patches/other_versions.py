"""Managers that use another version of a kind, where fields may have other names.

The fields of an entry are paths in the version that its manager has used. A write compares paths in the version of the
request, which is right for the fields that both versions have. This module converts the object before and after the
write to the version of each other entry, and compares them again.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from controlplane.api.kind import Kind
from controlplane.api.ownership.entries import OwnerEntry, read_entries, taken_from, write_entries
from controlplane.api.ownership.fields import compare
from controlplane.api.ownership.go_values import go_values, schema_of
from controlplane.api.patches.server_side_apply import check_conflicts
from controlplane.api.registry import built_in
from controlplane.api.stored.conversion import Converter
from controlplane.base.event_loop.cooperative import call_cooperatively
from controlplane.kube.encoding.originals import without_metadata
from controlplane.kube.errors import ApiError

__all__ = ["take_from_other_versions"]


async def take_from_other_versions(converter: Converter, kind: Kind, new: Any, old: Any, *, force: bool) -> None:
    """Change the entries of ``new``: managers of other versions lose the fields that the write changes.

    Raises:
        ConflictError: such a manager owns a changed field, and ``force`` is false.
        ApiError: the conversion webhook fails, and ``force`` is false.
    """
    versions = {one.apiVersion for one in new.metadata.managedFields} - {kind.api_version}
    if not versions or (kind.is_json and without_metadata(new) == without_metadata(old)):
        return
    size_bytes = new.ByteSize() + old.ByteSize()
    for version in sorted(versions):
        if kind.conversion is not None and version in kind.conversion.versions:
            other = kind.in_version(version)
            both = [await call_cooperatively(size_bytes, go_values, obj) for obj in (old, new)]
            try:
                before, after = await converter.convert(both, other, size_bytes)
            except ApiError:  # the converter has logged it
                if not force:
                    raise
                continue  # no conflict is possible, so the write is worth more than exact owners
        elif kind.has_go_type and (found := built_in(version, kind.kind)) is not None:
            other = found
            before, after = [await call_cooperatively(size_bytes, _converted, obj, kind, other) for obj in (old, new)]
        else:
            continue
        entries = read_entries(new.metadata)
        left = await call_cooperatively(size_bytes, _remaining, entries, other, before, after, force=force)
        write_entries(new.metadata, left)


def _converted(obj: Any, kind: Kind, to: Kind) -> dict[str, Any]:
    stored = obj if kind.to_stored is None else kind.to_stored(obj)
    return go_values(stored if to.to_stored is None or to.from_stored is None else to.from_stored(stored))


def _remaining(
    entries: Sequence[OwnerEntry], kind: Kind, before: dict[str, Any], after: dict[str, Any], *, force: bool
) -> list[OwnerEntry]:
    """The entries after a change of an object in the version of ``kind``."""
    # Metadata has the same paths in all versions, so it is compared already.
    difference = compare({**before, "metadata": {}}, {**after, "metadata": {}}, schema_of(kind))
    affected = [entry for entry in entries if entry.api_version == kind.api_version]
    if not force:
        check_conflicts(affected, difference.changed)
    return [*(entry for entry in entries if entry.api_version != kind.api_version), *taken_from(affected, difference)]
