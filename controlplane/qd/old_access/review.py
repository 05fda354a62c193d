"""Reads the snapshot of a cluster, and lists what relies on a hole. All functions block."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from controlplane.api.stored.storage import ENCRYPTED
from controlplane.base.security.identity import Identity
from controlplane.base.security.sharing import Sharing
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.qd.old_access.network_policies import (
    find_blocked_ingresses,
    find_policies_that_missed_pods,
    find_unenforced_policies,
)
from controlplane.qd.old_access.old_cluster import OldCluster
from controlplane.qd.old_access.outside_access import find_open_ingresses, find_open_load_balancers
from controlplane.qd.old_access.pod_security import find_pods_refused_by_default
from controlplane.qd.old_access.private_images import find_borrowed_images
from controlplane.qd.old_access.protections import find_unprotected_pods
from controlplane.qd.old_access.reliance import Reliance
from controlplane.qd.old_access.users import find_users_without_roles
from controlplane.recovery.resources import Contents, contents_of
from controlplane.recovery.snapshot_file import contents
from controlplane.store.key_classes import HOLES_CLOSED, ROLES_KEY

__all__ = ["FINDERS", "review_namespace", "review_snapshot"]

FINDERS: Final[Sequence[Callable[[OldCluster], Iterable[Reliance]]]] = (
    find_users_without_roles,
    find_unprotected_pods,
    find_pods_refused_by_default,
    find_open_ingresses,
    find_open_load_balancers,
    find_borrowed_images,
    find_blocked_ingresses,
    find_unenforced_policies,
    find_policies_that_missed_pods,
)
#: No finder reads these objects, of which a cluster can have very many.
_SKIPPED: Final = (b"/registry/events/", b"/registry/leases/", b"/registry/configmaps/")
_SECRETS: Final = "/registry/secrets/"


def review_snapshot(
    snapshot: Path,
    users: Sequence[Identity],
    *,
    local_folder: Path | None,
    encryption: Path | None,
    is_of_old_replicas: bool = False,
) -> list[Reliance]:
    """Review a plain snapshot file, unless a leader of this release has written to its state.

    Args:
        local_folder: the folder of the local cluster that will serve the state. None: machines will.
        encryption: the replicas' file of keys.
        is_of_old_replicas: review it in any case, because replicas with the holes serve that state.

    Raises:
        ConfigError, CorruptStateError: a file cannot be read.
    """
    keys = contents(snapshot)
    if not is_of_old_replicas and any(one.key == ROLES_KEY and one.value == HOLES_CLOSED for one in keys):
        return []
    saved = contents_of((one for one in keys if not one.key.startswith(_SKIPPED)), encryption)
    cluster = replace(_old_cluster(saved, "", local_folder), users=users, has_roles=bool(saved.roles))
    return [*(reliance for find in FINDERS for reliance in find(cluster)), *_still_encrypted(saved, keys)]


def review_namespace(saved: Contents, namespace: str, *, local_folder: Path | None) -> list[Reliance]:
    """Like :func:`review_snapshot`, but for the objects of one namespace."""
    if saved.roles == HOLES_CLOSED:
        return []
    cluster = _old_cluster(saved, namespace, local_folder)
    return [reliance for find in FINDERS if find is not find_users_without_roles for reliance in find(cluster)]


def _old_cluster(saved: Contents, namespace: str, local_folder: Path | None) -> OldCluster:
    """Take the objects of a namespace, and those without one. An empty name means all namespaces."""
    objects: defaultdict[str, list[Any]] = defaultdict(list)
    for which, obj in saved.objects.items():
        if not namespace or which.namespace in ("", namespace):
            objects[which.kind].append(obj)
    if local_folder is None:
        return OldCluster(objects)
    sharing = Sharing(local_folder)
    return OldCluster(objects, is_local=True, is_shared=sharing.is_recorded or bool(sharing.certified_users()))


def _still_encrypted(saved: Contents, keys: Iterable[KeyValue]) -> Iterator[Reliance]:
    """Other unreadable objects are left out, because no release serves them. No finder needs the data of Secrets."""
    encrypted = (one.key.decode(errors="backslashreplace") for one in keys if one.value.startswith(ENCRYPTED))
    if key := next((one for one in encrypted if one in saved.unreadable and not one.startswith(_SECRETS)), None):
        yield Reliance(f"encrypted objects, such as {key}", f"not checked: {saved.unreadable[key]}")
