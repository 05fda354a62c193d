"""Store each revision of a pod template as a ControllerRevision, which ``kubectl rollout history`` and ``undo`` read.

A rollback needs no special code: when a user restores an old template, its revision becomes the newest again.

An owner adopts orphaned revisions that its selector matches. So an owner that is deleted without its dependents and
created again finds the revision of its pods, and does not replace them.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Any, Final

from controlplane.base.errors import Code
from controlplane.client.interface import AlreadyExistsError, ConflictError
from controlplane.controllers.base import Environment
from controlplane.controllers.indexes import BY_OWNER, ORPHANS
from controlplane.controllers.ownership import controller_of, controller_reference
from controlplane.controllers.workloads.deployment_decide import same_template, template_hash
from controlplane.controllers.workloads.pod_control import may_adopt
from controlplane.kube.encoding.answers import answer_json
from controlplane.kube.encoding.jsonpb import MessageReader
from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.kinds import info_of
from controlplane.kube.labels import compile_selector, selector_text
from controlplane.pb.k8s.apps_v1_pb2 import ControllerRevision, StatefulSet
from controlplane.pb.k8s.core_v1_pb2 import PodTemplateSpec
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["HASH_LABEL", "Revision", "Revisions"]

log = logging.getLogger("quarterdeck.revisions")

#: Label of a pod with the revision that it belongs to.
HASH_LABEL: Final = "controller-revision-hash"
_KIND: Final = info_of(ControllerRevision)
#: Number of names to try if other objects already have the name.
_NAMES_MAX: Final = 10
_BASE_NAME_MAX: Final = 223
#: The label with the hash in a revision of a StatefulSet. Revisions of DaemonSets have only :data:`HASH_LABEL`.
_STATEFUL_HASH_LABEL: Final = "controller.kubernetes.io/hash"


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
        except KeyError, TypeError, ValueError:
            return None
        values.pop("$patch", None)
        reader, template = MessageReader(unknown=[]), PodTemplateSpec()
        reader.read(values, template)
        return None if reader.faults else template

    def has(self, template: PodTemplateSpec) -> bool:
        """Whether this revision stands for the template."""
        stored = self.template()
        return stored is not None and same_template(stored, template)

    @property
    def hash(self) -> str:
        """The value of :data:`HASH_LABEL` in the pods of a DaemonSet that belong to this revision."""
        return self.obj.metadata.labels.get(HASH_LABEL, self.name)


def _data_of(template: PodTemplateSpec) -> dict[str, Any]:
    """A strategic merge patch of the owner, with exactly the fields that kube-controller-manager writes. It replaces
    all pods if it finds no such revision."""
    return {"spec": {"template": {**answer_json(template), "$patch": "replace"}}}


def _read(obj: Unstructured) -> Revision:
    number = fields_of(obj).get("revision")
    return Revision(obj.metadata.name, number if isinstance(number, int) else 0, obj)


def _in_order(objects: Iterable[Unstructured]) -> list[Revision]:
    return sorted(map(_read, objects), key=lambda revision: (revision.number, revision.name))


def _is_controlled_by(owner: Any, obj: Unstructured) -> bool:
    controller = controller_of(obj.metadata)
    return controller is not None and controller.uid == owner.metadata.uid


def _name(owner: Any, code: str) -> str:
    return f"{owner.metadata.name[:_BASE_NAME_MAX]}-{code}"


class Revisions:
    """The ControllerRevisions of all owners."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self._cache = env.caches.of(_KIND.as_type)

    def of(self, owner: Any) -> list[Revision]:
        """The cached revisions of an owner, the oldest first."""
        dependents = self._cache.by_index(BY_OWNER, owner.metadata.uid)
        return _in_order(obj for obj in dependents if _is_controlled_by(owner, obj))

    async def newest(self, owner: Any) -> Revision:
        """Claim the revisions of an owner, and return the one of its current template. That revision is created, or
        renumbered as the newest, if necessary.

        Raises:
            ConflictError: the cache is behind.
        """
        meta, template = owner.metadata, owner.spec.template
        candidates = [revision.obj for revision in self.of(owner)]
        if not candidates:  # the cache may not show yet that the revisions of a predecessor are orphans
            labels = selector_text(owner.spec.selector.matchLabels)
            page = await self._env.client.list(_KIND.as_type, namespace=meta.namespace, label_selector=labels)
            candidates = list(page.items)
        else:
            candidates += self._cache.by_index(ORPHANS, meta.namespace)
        known = await self._claim(owner, candidates)
        last = known[-1] if known else None
        if last is not None and last.name == _name(owner, template_hash(template, 0)):
            if fields_of(last.obj).get("data") == _data_of(template):
                return last
            # An earlier release stored the data in another form than Kubernetes, and data is immutable.
            await self._env.client.discard(_KIND.as_type, last.obj.metadata)
            return await self._create(owner, template, last.number)
        for revision in reversed(known):
            if revision.has(template):
                return revision if revision is last else await self._renumber(revision, known[-1].number + 1)
        return await self._create(owner, template, last.number + 1 if last is not None else 1)

    async def _claim(self, owner: Any, candidates: Iterable[Unstructured]) -> list[Revision]:
        """Adopt orphans that the owner's selector matches, and release revisions that it no longer matches. Returns the
        revisions that the owner controls now, the oldest first."""
        matches = compile_selector(owner.spec.selector)
        owned: list[Unstructured] = []
        orphans: list[Unstructured] = []
        for obj in candidates:
            meta = obj.metadata
            if not _is_controlled_by(owner, obj):
                if controller_of(meta) is None and matches(meta.labels) and not meta.HasField("deletionTimestamp"):
                    orphans.append(obj)
            elif matches(meta.labels):
                owned.append(obj)
            else:
                await self._set_controller(obj, owner, is_controller=False)
        if orphans and not await may_adopt(self._env, owner):
            raise ConflictError(Code.ABORTED, f"{owner.metadata.name} has been deleted", reason="Conflict")
        return _in_order([*owned, *[await self._set_controller(obj, owner, is_controller=True) for obj in orphans]])

    async def _set_controller(self, obj: Unstructured, owner: Any, *, is_controller: bool) -> Unstructured:
        changed = Unstructured()
        changed.CopyFrom(obj)
        others = [reference for reference in obj.metadata.ownerReferences if reference.uid != owner.metadata.uid]
        del changed.metadata.ownerReferences[:]
        changed.metadata.ownerReferences.extend([*others, controller_reference(owner)] if is_controller else others)
        return await self._env.client.update(changed)

    async def _renumber(self, revision: Revision, number: int) -> Revision:
        changed = Unstructured()
        changed.CopyFrom(revision.obj)
        set_fields(changed, {**fields_of(changed), "revision": number})
        return _read(await self._env.client.update(changed))

    async def _create(self, owner: Any, template: PodTemplateSpec, number: int) -> Revision:
        meta = owner.metadata
        for attempt in range(_NAMES_MAX):
            code = template_hash(template, attempt)
            made = Unstructured(api_version=_KIND.api_version, kind=_KIND.kind)
            made.metadata.name, made.metadata.namespace = _name(owner, code), meta.namespace
            made.metadata.labels.update(template.metadata.labels)
            made.metadata.labels[_STATEFUL_HASH_LABEL if isinstance(owner, StatefulSet) else HASH_LABEL] = code
            made.metadata.annotations.update(meta.annotations)  # `kubectl rollout history` shows the change cause
            made.metadata.ownerReferences.append(controller_reference(owner))
            set_fields(made, {"data": _data_of(template), "revision": number})
            try:
                return _read(await self._env.client.create(made))
            except AlreadyExistsError:
                present = _read(await self._env.client.get(_KIND.as_type, made.metadata.name, namespace=meta.namespace))
                if _is_controlled_by(owner, present.obj) and present.has(template):
                    return present  # an earlier reconcile created it; the cache does not have it yet
        why = f"no free name for a ControllerRevision of {meta.namespace}/{meta.name}: {_NAMES_MAX} names are taken"
        raise ConflictError(Code.ABORTED, why, reason="Conflict")

    async def read(self, owner: Any, name: str) -> Revision | None:
        """Read a revision from the store, because the cache may be behind."""
        found = await self._env.client.find(_KIND.as_type, name, namespace=owner.metadata.namespace)
        return None if found is None else _read(found)

    async def trim(self, owner: Any, live: Collection[str], limit: int) -> None:
        """Delete the oldest revisions beyond the limit. A negative limit keeps all. ``live`` has the names or hashes of
        revisions in use, which stay. Those with only their hash there, the old ones of a DaemonSet, count towards the
        limit."""
        known = self.of(owner)
        unused = [revision for revision in known if revision.name not in live and revision.hash not in live]
        counted = sum(revision.name not in live for revision in known)
        for revision in unused[: max(0, counted - limit)] if limit >= 0 else ():
            await self._env.client.discard(_KIND.as_type, revision.obj.metadata)
