"""Store each revision of a pod template as a ControllerRevision, which ``kubectl rollout history`` and ``undo`` read.

A rollback needs no special code: when a user restores an old template, its revision becomes the newest again.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, Final

from controlplane.base.errors import Code
from controlplane.client.interface import AlreadyExistsError, ConflictError, NotFoundError
from controlplane.controllers.base import Environment
from controlplane.controllers.deployment_decide import template_hash
from controlplane.controllers.indexes import BY_OWNER
from controlplane.controllers.ownership import controller_reference
from controlplane.kube.encoding.jsonpb import VALUES_MAX, MessageReader, to_json, write_out
from controlplane.kube.encoding.presence import leave_out_empty, same
from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.kinds import KindInfo
from controlplane.pb.k8s.core_v1_pb2 import PodTemplateSpec
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["HASH_LABEL", "Revision", "Revisions"]

log = logging.getLogger("quarterdeck.revisions")

#: Label of a pod with the revision that it belongs to.
HASH_LABEL: Final = "controller-revision-hash"
_KIND: Final = KindInfo(Unstructured, "ControllerRevision", "apps/v1", "controllerrevisions", "unstructured", True)
#: Number of names to try if other objects already have the name.
_NAMES_MAX: Final = 10


@dataclass(frozen=True, slots=True)
class Revision:
    """A ControllerRevision with its name and its number in the history."""

    name: str
    number: int
    obj: Unstructured

    def template(self) -> PodTemplateSpec | None:
        """The pod template in this revision, or None if the object has other content."""
        try:
            values = dict(fields_of(self.obj)["data"]["spec"]["template"])
        except (KeyError, TypeError, ValueError):
            return None
        values.pop("$patch", None)
        reader, template = MessageReader(unknown=[]), PodTemplateSpec()
        reader.read(values, template)
        return None if reader.faults else template


def _data_of(template: PodTemplateSpec) -> dict[str, Any]:
    """A strategic merge patch of the owner, with exactly the fields that kube-controller-manager writes. It replaces
    all pods if it finds no such revision."""
    plain = PodTemplateSpec()
    plain.CopyFrom(template)
    leave_out_empty(plain, VALUES_MAX)
    values = to_json(plain)
    write_out(values, plain.DESCRIPTOR)
    return {"spec": {"template": {**values, "$patch": "replace"}}}


def _read(obj: Unstructured) -> Revision:
    number = fields_of(obj).get("revision")
    return Revision(obj.metadata.name, number if isinstance(number, int) else 0, obj)


class Revisions:
    """The ControllerRevisions of all owners."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self._cache = env.caches.of(_KIND.as_type)

    def of(self, owner: Any) -> list[Revision]:
        """The revisions of an owner, the oldest first."""
        found = [_read(obj) for obj in self._cache.by_index(BY_OWNER, owner.metadata.uid)]
        return sorted(found, key=lambda revision: (revision.number, revision.name))

    async def newest(self, owner: Any) -> Revision:
        """Return the revision of the owner's current template. It is created, or renumbered as the newest, if
        necessary.

        Raises:
            ConflictError: the cache is behind.
        """
        template: PodTemplateSpec = owner.spec.template
        known = self.of(owner)
        last = known[-1] if known else None
        if last is not None and last.name == f"{owner.metadata.name}-{template_hash(template, 0)}":
            return await self._in_form(last, template)
        for revision in reversed(known):
            stored = revision.template()
            if stored is not None and same(stored, template):
                return revision if revision is last else await self._changed(revision, revision=known[-1].number + 1)
        return await self._create(owner, template, last.number + 1 if last is not None else 1)

    async def _in_form(self, revision: Revision, template: PodTemplateSpec) -> Revision:
        """Rewrite one of our revisions if an earlier release stored it in another form than Kubernetes."""
        data = _data_of(template)
        return revision if fields_of(revision.obj).get("data") == data else await self._changed(revision, data=data)

    async def _changed(self, revision: Revision, /, **fields: Any) -> Revision:
        changed = Unstructured()
        changed.CopyFrom(revision.obj)
        set_fields(changed, {**fields_of(changed), **fields})
        return _read(await self._env.client.update(changed))

    async def _create(self, owner: Any, template: PodTemplateSpec, number: int) -> Revision:
        meta = owner.metadata
        for attempt in range(_NAMES_MAX):
            code = template_hash(template, attempt)
            made = Unstructured(api_version=_KIND.api_version, kind=_KIND.kind)
            made.metadata.name, made.metadata.namespace = f"{meta.name}-{code}", meta.namespace
            made.metadata.labels.update(template.metadata.labels)
            made.metadata.labels[HASH_LABEL] = code
            made.metadata.ownerReferences.append(controller_reference(owner))
            set_fields(made, {"data": _data_of(template), "revision": number})
            try:
                return _read(await self._env.client.create(made))
            except AlreadyExistsError:
                present = await self._env.client.get(_KIND.as_type, made.metadata.name, namespace=meta.namespace)
                ours = any(reference.uid == meta.uid for reference in present.metadata.ownerReferences)
                stored = _read(present).template()
                if ours and stored is not None and same(stored, template):
                    return _read(present)  # an earlier reconcile created it; the cache does not have it yet
        why = f"no free name for a ControllerRevision of {meta.namespace}/{meta.name}: {_NAMES_MAX} names are taken"
        raise ConflictError(Code.ABORTED, why, reason="Conflict")

    async def read(self, owner: Any, name: str) -> Revision | None:
        """Read a revision from the store, because the cache may be behind."""
        try:
            return _read(await self._env.client.get(_KIND.as_type, name, namespace=owner.metadata.namespace))
        except NotFoundError:
            return None

    async def trim(self, owner: Any, live: Collection[str], limit: int) -> None:
        """Delete the oldest revisions beyond the limit. ``live`` has the names of revisions in use, which do not count
        towards the limit."""
        old: Sequence[Revision] = [revision for revision in self.of(owner) if revision.name not in live]
        for revision in old[: max(0, len(old) - limit)]:
            meta = revision.obj.metadata
            try:
                await self._env.client.delete(_KIND.as_type, meta.name, namespace=meta.namespace, uid=meta.uid)
            except (NotFoundError, ConflictError):
                log.debug("ControllerRevision is already deleted name=%s", meta.name)
