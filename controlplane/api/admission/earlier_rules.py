"""Let controllers keep creating the objects of workloads that earlier releases accepted.

Releases before 0.5.0 had fewer rules. A Deployment that they stored may have a template whose pods today's rules
refuse, and it would lose its pods one by one. So a new object is exempt from the rules that its template breaks if

1. the caller is a controller of the cluster, and
2. a stored owner of the object is older than today's rules, or breaks them itself.

Clients cannot create such an owner. The age of an owner is the revision at which the store created its key. An old
replica may still accept an invalid owner during a rolling upgrade, which is why an invalid owner counts too.
"""

from __future__ import annotations

from typing import Any, Final

from controlplane.api import lifecycle
from controlplane.api.admission.step import Write
from controlplane.api.kind import Kind
from controlplane.api.kinds import ServedKinds
from controlplane.api.registry import built_in, invalid
from controlplane.api.request import CONTROL_PLANE, AuthenticatedCaller
from controlplane.api.stored.listing import list_page
from controlplane.api.stored.objects import ObjectStore, kv_errors, put_op
from controlplane.kube.errors import InvalidError
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.validation import forgive_stored
from controlplane.pb.etcd import rpc_pb2 as etcd

__all__ = ["SINCE_KEY", "EarlierRules"]

#: The first leader with today's rules creates this key. Objects with older keys were stored under earlier rules.
SINCE_KEY: Final = b"/quarterdeck/rules/2"
#: The longest chain of owners: a claim's pod, its Job, and the Job's CronJob.
_OWNERS_MAX: Final = 3
#: For each kind of owner that is itself made from a template, the kinds that can hold that template.
_TEMPLATE_OWNERS: Final = {
    "Pod": ("DaemonSet", "Job", "ReplicaSet", "ReplicationController", "StatefulSet"),
    "ReplicaSet": ("Deployment",),
    "Job": ("CronJob",),
}


class EarlierRules:
    """Decides which new objects are exempt from newer rules."""

    def __init__(self, store: ObjectStore, kinds: ServedKinds) -> None:
        self._store = store
        self._stateful_sets = kinds.of_resource("statefulsets")

    async def end(self) -> None:
        """Record that objects follow today's rules from now on. Idempotent; the leader calls it."""
        if await self._since() is None:
            await self._store.commit({SINCE_KEY: 0}, [put_op(SINCE_KEY, b"1")])

    async def apply_to(self, write: Write) -> bool:
        """Return whether a new object is exempt. This reads its owners, so call it only before a refusal."""
        if not _is_controller(write.request.caller):
            return False
        since, kind, obj = await self._since(), write.kind, write.new
        for _ in range(_OWNERS_MAX):
            owner = await self._owner(kind, obj)
            if owner is None:
                return False
            kind, obj, created = owner
            if since is None or created < since or _is_invalid(kind, obj):
                return True
            # A client may have written the owner's own references, so they count only if they can lead to a template.
            above = _controller_of(obj)
            if above is None or above.kind not in _TEMPLATE_OWNERS.get(kind.kind, ()):
                return False
        return False

    async def forgive(self, write: Write, sent: Any, error: InvalidError) -> None:
        """Return if an invalid new object is exempt and had all its errors when the controller sent it as ``sent``.
        Otherwise raise InvalidError. So errors that a webhook has added are never forgiven."""
        if not error.causes or not await self.apply_to(write):  # an unreadable object has no causes
            raise error
        kind, left = write.kind, FieldErrors(list(error.causes))
        plain = kind.message()
        plain.CopyFrom(sent)
        plain.metadata.name, plain.metadata.uid = write.new.metadata.name, write.new.metadata.uid
        kind.default(plain)
        try:
            lifecycle.finish_create(kind, plain, lambda _warnings: None, by_control_plane=True)
        except InvalidError as before:
            known = before.causes
            forgive_stored(left, lambda faults: faults.causes.extend(known))
        if left.causes:
            raise invalid(kind, write.new.metadata.name, left) from error

    async def _since(self) -> int | None:
        with kv_errors():
            found = (await self._store.kv.range(etcd.RangeRequest(key=SINCE_KEY))).kvs
        return found[0].create_revision if found else None

    async def _owner(self, kind: Kind, obj: Any) -> tuple[Kind, Any, int] | None:
        """Find the stored object from which a controller made ``obj``: its kind, itself, and its first revision."""
        meta, reference = obj.metadata, _controller_of(obj)
        if reference is not None:
            owner_kind, name = built_in(reference.apiVersion, reference.kind), reference.name
        elif kind.qualified == "persistentvolumeclaims":
            owner_kind, name = self._stateful_sets, await self._set_of_claim(meta.namespace, meta.name)
        else:
            return None
        if owner_kind is None or not owner_kind.namespaced or not name:
            return None
        key, _ = await self._store.find(owner_kind, meta.namespace, name)
        stored = await self._store.get(owner_kind, meta.namespace, name)
        if key is None or stored is None:
            return None
        owner = stored.message()
        return (
            (owner_kind, owner, key.create_revision)
            if reference is None or reference.uid == owner.metadata.uid
            else None
        )

    async def _set_of_claim(self, namespace: str, claim: str) -> str:
        """The name of the StatefulSet whose template a claim has, or an empty string. Such a claim has no owner."""
        for one in (await list_page(self._store.kv, self._stateful_sets, namespace)).objects():
            for template in one.spec.volumeClaimTemplates:
                if claim.rpartition("-")[0] == f"{template.metadata.name}-{one.metadata.name}":
                    return str(one.metadata.name)
        return ""


def _controller_of(obj: Any) -> Any:
    return next((one for one in obj.metadata.ownerReferences if one.controller), None)


def _is_controller(caller: AuthenticatedCaller) -> bool:
    """Whether the caller is our manager or a kube-controller-manager, which may use an account for each controller."""
    name = caller.user.name
    is_account = name.startswith("system:serviceaccount:kube-system:") and name.endswith("-controller")
    return is_account or name == CONTROL_PLANE.user.name


def _is_invalid(kind: Kind, stored: Any) -> bool:
    """Whether a stored object breaks today's rules."""
    obj, faults = kind.message(), FieldErrors()
    obj.CopyFrom(stored)
    kind.default(obj)
    kind.validate(obj, faults)
    return bool(faults.causes)
