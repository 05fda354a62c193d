"""Reads the snapshot of a cluster, and lists what relies on a hole."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Final

from controlplane.base.identity import Identity
from controlplane.holes.old_cluster import OldCluster
from controlplane.holes.reliance import Reliance
from controlplane.holes.users import find_users_without_roles
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.recovery.resources import contents_of

__all__ = ["FINDERS", "find_reliances"]

FINDERS: Final[Sequence[Callable[[OldCluster], Iterable[Reliance]]]] = (find_users_without_roles,)

#: No finder reads these objects, of which a cluster can have very many.
_SKIPPED: Final = (b"/registry/events/", b"/registry/leases/", b"/registry/configmaps/")
_ROLES_KEY: Final = b"/quarterdeck/roles"


def find_reliances(
    keys: Sequence[KeyValue], users: Sequence[Identity] = (), *, is_local: bool = False, encryption: Path | None = None
) -> list[Reliance]:
    """Review all keys of a cluster. ``encryption`` is the replicas' file of keys. Blocks. Raises ConfigError."""
    stored = (one for one in keys if one.key.startswith(b"/registry/") and not one.key.startswith(_SKIPPED))
    contents = contents_of(stored, encryption)
    objects: defaultdict[str, list[Any]] = defaultdict(list)
    for which, obj in contents.objects.items():
        objects[which.kind].append(obj)
    cluster = OldCluster(dict(objects), users, is_local, has_roles=any(one.key == _ROLES_KEY for one in keys))
    return [reliance for find in FINDERS for reliance in find(cluster)]
