"""The step NamespaceLifecycle: a new object needs a namespace that exists and is not being deleted."""

from __future__ import annotations

from typing import Final

from controlplane.api.admission.step import Write
from controlplane.api.registry import kind_of_resource
from controlplane.api.stored.objects import ObjectStore
from controlplane.base.errors import Code
from controlplane.kube.errors import ErrorSubject, FieldCause, NotFoundError

__all__ = ["require_open_namespace"]

_NAMESPACES: Final = kind_of_resource("namespaces")


async def require_open_namespace(store: ObjectStore, write: Write) -> None:
    """Make the commit of a new object depend on its unchanged namespace, so that no object outlives its namespace. An
    error never rests on a stale read."""
    if not write.kind.namespaced:
        return
    name = write.new.metadata.namespace
    for serializable in (True, False) if write.serializable else (False,):
        stored = await store.get(_NAMESPACES, "", name, serializable=serializable)
        if stored is not None and not stored.message().metadata.HasField("deletionTimestamp"):
            write.namespace = stored
            write.compare[stored.key] = stored.mod_revision
            return
    if stored is None:
        subject = ErrorSubject("namespaces", name)
        raise NotFoundError(Code.NOT_FOUND, f'namespaces "{name}" not found', reason="NotFound", subject=subject)
    raise write.forbidden(
        f"unable to create new content in namespace {name} because it is being terminated",
        FieldCause("metadata.namespace", f"namespace {name} is being terminated", "NamespaceTerminating"),
    )
