"""Admission of claims and volumes: their finalizers, the default StorageClass, the check of claims that grow, and the
class of new clusters."""

from __future__ import annotations

from typing import Any, Final

from controlplane.api import lifecycle
from controlplane.api.admission.step import Write
from controlplane.api.ownership.managers import API_SERVER
from controlplane.api.ownership.recording import FieldWriter, record_create
from controlplane.api.registry import Kind, kind_of_resource
from controlplane.api.stored import storage
from controlplane.api.stored.listing import list_page
from controlplane.api.stored.objects import ObjectStore, kv_errors, put_op
from controlplane.base.rand import Rand
from controlplane.kube.errors import UnreadableError
from controlplane.kube.volumes import (
    ATTRIBUTES_FINALIZER,
    CLAIM_FINALIZER,
    DEFAULT_CLASS_MARKS,
    LOCAL_PROVISIONER,
    VOLUME_FINALIZER,
    class_of,
    names_class,
    newest_marked,
    requested,
)
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.k8s.storage_v1_pb2 import StorageClass

__all__ = [
    "PROTECTION_FINALIZERS",
    "check_growth",
    "grows",
    "make_local_class",
    "make_once",
    "newest_default",
    "protect_storage",
    "set_default_class",
]

_CLASSES: Final = kind_of_resource("storageclasses")
PROTECTION_FINALIZERS: Final = {
    "persistentvolumeclaims": CLAIM_FINALIZER,
    "persistentvolumes": VOLUME_FINALIZER,
    "volumeattributesclasses.storage.k8s.io": ATTRIBUTES_FINALIZER,
}
#: This key exists once the class ``local`` was created, so that the class is not created again after a user deletes it.
_MADE_KEY: Final = b"/quarterdeck/storage-class"


async def set_default_class(store: ObjectStore, write: Write) -> None:
    """Set the default class in a new claim that specifies none. Of several defaults, the newest counts."""
    if not names_class(write.new) and (default := await newest_default(store, _CLASSES, *DEFAULT_CLASS_MARKS)):
        write.new.spec.storageClassName = default


async def check_growth(store: ObjectStore, write: Write) -> None:
    """Check that the StorageClass of a claim that grows allows expansion. Raises ApiError: Forbidden."""
    if not grows(write):
        return
    name = class_of(write.new)
    found = await store.get(_CLASSES, "", name) if name else None
    if found is None or not found.message().allowVolumeExpansion:
        raise write.forbidden(
            "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must "
            "support resize"
        )


async def newest_default(store: ObjectStore, classes: Kind, *marks: str) -> str:
    """Return the name of the newest class that one of the annotations ``marks`` makes the default, or an empty
    string."""
    found = (await list_page(store.kv, classes, "", serializable=True)).objects()
    return newest_marked((one.metadata for one in found), marks)


async def protect_storage(write: Write) -> None:
    """Add the finalizer that keeps a new claim, volume or VolumeAttributesClass while it is in use."""
    finalizer = PROTECTION_FINALIZERS[write.kind.qualified]
    if finalizer not in write.new.metadata.finalizers:
        write.new.metadata.finalizers.append(finalizer)


def grows(write: Write) -> bool:
    """Return whether an update of a claim requests more storage."""
    return requested(write.new) > requested(write.old)


async def make_local_class(store: ObjectStore, classes: Kind, *, now_s: int, rand: Rand) -> None:
    """Create the default StorageClass ``local``, once in the life of a cluster. The leader calls this."""
    made = StorageClass(
        provisioner=LOCAL_PROVISIONER, volumeBindingMode="WaitForFirstConsumer", allowVolumeExpansion=True
    )
    made.metadata.name = "local"
    made.metadata.annotations[DEFAULT_CLASS_MARKS[0]] = "true"
    await make_once(store, classes, made, _MADE_KEY, now_s=now_s, rand=rand)


async def make_once(store: ObjectStore, classes: Kind, made: Any, mark: bytes, *, now_s: int, rand: Rand) -> None:
    """Create a class together with the key ``mark``, unless that key exists. So a deleted class stays deleted."""
    with kv_errors():
        if (await store.kv.range(etcd.RangeRequest(key=mark, keys_only=True))).kvs:
            return
    lifecycle.prepare_create(classes, made, now_s=now_s, rand=rand)
    record_create(classes, made, FieldWriter(API_SERVER, now_s))
    classes.check(made)
    key = storage.storage_key(classes, "", made.metadata.name)
    value, _ = storage.encode(classes, made)
    # If a class of that name exists, keep it and do not create this one.
    try:
        there = await store.get(classes, "", made.metadata.name) is not None
    # an unreadable object counts as existing; an error here would stop this leader and each one after it
    except UnreadableError:
        there = True
    if there:
        await store.commit({mark: 0}, [put_op(mark, b"1")])
    else:
        await store.commit({mark: 0, key: 0}, [put_op(key, value), put_op(mark, b"1")])
