"""Replaces the whole state of a running cluster under the maintenance lock, and says which access that brings back.

The switch is one log entry, and it also deletes the lock. So an interrupted restore leaves no unfinished work.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from itertools import filterfalse
from pathlib import Path
from typing import Any, Final

from controlplane.base.errors import StatusError
from controlplane.client import ApiClient
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.qd.machine.admin import ClusterAdmin
from controlplane.qd.machine.maintenance_lock import MaintenanceLock
from controlplane.qd.machine.revoking import list_bindings
from controlplane.recovery.resources import contents_of
from controlplane.recovery.restore import LiveRestored
from controlplane.recovery.snapshot_file import contents

__all__ = ["replace_state", "restored_bindings", "returning_bindings"]

_PREFIXES: Final = (b"/registry/clusterrolebindings/", b"/registry/rolebindings/")
_LIST_S: Final = 10.0


def _grants(bindings: Iterable[Any]) -> set[str]:
    """Describe each subject of these bindings with its role."""
    found = set()
    for binding in bindings:
        meta, values = binding.metadata, fields_of(binding)
        name = f"RoleBinding {meta.namespace}/{meta.name}" if meta.namespace else f"ClusterRoleBinding {meta.name}"
        role = values.get("roleRef") or {}
        for one in values.get("subjects") or ():
            subject = "/".join(filter(None, (one.get("namespace"), one.get("name"))))
            found.add(f"{name}: {role.get('kind')} {role.get('name')} for {one.get('kind')} {subject}")
    return found


def _is_built_in(binding: Any) -> bool:
    names = [binding.metadata.name, *(one.get("name", "") for one in fields_of(binding).get("subjects") or ())]
    return "kubernetes.io/bootstrapping" in binding.metadata.labels and all(one.startswith("system:") for one in names)


async def returning_bindings(snapshot: Path, api: ApiClient | None) -> list[str]:
    """Describe the role bindings that a snapshot has, and the cluster lacks. Without an answer of the cluster,
    describe all but those of Kubernetes' own components."""
    saved = await asyncio.to_thread(contents_of, (one for one in contents(snapshot) if one.key.startswith(_PREFIXES)))
    present = [one for one in saved.objects.values() if _is_built_in(one)]
    lines = [f"brings back {key}, which cannot be read here" for key in saved.unreadable]
    if api is not None:
        try:
            async with asyncio.timeout(_LIST_S):
                present = await list_bindings(api)
        except StatusError, TimeoutError:
            lines.append("the present role bindings cannot be read, so some of the following may exist already")
    return lines + [f"brings back the {one}" for one in sorted(_grants(saved.objects.values()) - _grants(present))]


async def restored_bindings(api: ApiClient) -> list[str]:
    """Like :func:`returning_bindings`, but ask a cluster that was just restored, perhaps from a file of etcd."""
    try:
        return [
            f"brings back the {one}" for one in sorted(_grants(filterfalse(_is_built_in, await list_bindings(api))))
        ]
    except StatusError as error:
        return [f"may bring back role bindings, which cannot be listed now: {error.message}"]


async def replace_state(
    admin: ClusterAdmin, lock: MaintenanceLock, switch: Callable[[], Awaitable[LiveRestored]]
) -> LiveRestored:
    """Call ``switch``, and say what it has kept. Raises ApiError and MaintenanceError."""
    await lock.step("replace the state", must_finish=False)
    restored = await switch()
    for line in restored.settings:
        await admin.report(f"ran a restore that {line}")
    for record in lock.before.unfinished:
        admin.say(f"{record.title} is still unfinished: {record.remedy}")
    return restored
