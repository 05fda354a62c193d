"""Read and change the scale of objects of any kind, as the subresource ``scale`` does, for budgets and autoscalers."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from controlplane.api.extensions.custom_resources import kinds_of
from controlplane.api.kind import Kind
from controlplane.api.registry import BUILT_IN
from controlplane.api.scale import scale_of
from controlplane.client.interface import NotFoundError
from controlplane.controllers.base import Environment
from controlplane.kube.encoding.jsonpb import to_json
from controlplane.kube.encoding.unstructured import to_values
from controlplane.kube.kinds import DEFINITIONS, KindInfo
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["CurrentScale", "NotScalableError", "Scales"]


class NotScalableError(Exception):
    """A kind is not served, has no subresource ``scale``, or an object has no number where its kind says."""


@dataclass(frozen=True, slots=True)
class CurrentScale:
    """The desired and the existing number of pods of an object. ``selector`` selects them, and is empty if the object
    has none."""

    kind: Kind
    metadata: ObjectMeta
    replicas: int
    selector: str
    status_replicas: int


class Scales:
    """Finds the scale of the object that a reference names. Built-in kinds are read from the caches. Custom objects are
    read from the API, because the paths of a scale apply to one version, which may not be the cached one."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self._definitions = env.caches.of(DEFINITIONS.as_type)

    async def read(self, namespace: str, api_version: str, kind_name: str, name: str) -> CurrentScale | None:
        """Return the scale of an object, or None if it does not exist.

        Raises:
            NotScalableError: the object has no scale.
            ApiError: the object could not be read.
        """
        kind = self._kind(api_version, kind_name)
        row, namespace = KindInfo.of(kind).as_type, namespace if kind.namespaced else ""
        found: Any
        try:
            if kind.is_custom:
                found = await self._env.client.get(row, name, namespace=namespace)
            else:
                found = self._env.caches.of(row).get(name, namespace)
        except NotFoundError:
            return None
        if found is None:
            return None
        shown = scale_of(kind, to_values(found) if isinstance(found, Unstructured) else to_json(found))
        replicas, selector = shown["spec"].get("replicas", 0), shown["status"].get("selector", "")
        existing = shown["status"]["replicas"]
        if not isinstance(replicas, int) or not isinstance(existing, int) or not isinstance(selector, str):
            raise NotScalableError(f'{kind.qualified} "{name}" has a malformed number of replicas or selector')
        return CurrentScale(kind, found.metadata, replicas, selector, existing)

    async def require(self, namespace: str, api_version: str, kind_name: str, name: str) -> CurrentScale:
        """Like :meth:`read`, but raise NotScalableError if the object does not exist."""
        scale = await self.read(namespace, api_version, kind_name, name)
        if scale is None:
            raise NotScalableError(f'{self._kind(api_version, kind_name).qualified} "{name}" not found')
        return scale

    async def write(self, scale: CurrentScale, replicas: int) -> None:
        """Set the number of replicas. Raises ApiError."""
        meta, row = scale.metadata, KindInfo.of(scale.kind).as_type
        patch = {"metadata": {"uid": meta.uid}, "spec": {"replicas": replicas}}
        await self._env.client.patch(row, meta.name, patch, namespace=meta.namespace, subresource="scale")

    def _kind(self, api_version: str, name: str) -> Kind:
        """A version of the kind that has a scale. The version of the reference is preferred."""
        group = api_version.rpartition("/")[0]
        versions = [kind for kind in BUILT_IN if (kind.group, kind.kind) == (group, name)] or self._custom(group, name)
        if not versions:
            raise NotScalableError(f'no matches for kind "{name}" in group "{group}"')
        scalable = [kind for kind in versions if kind.scale is not None]
        if not scalable:
            raise NotScalableError(f"{versions[0].qualified} does not implement the scale subresource")
        return min(scalable, key=lambda kind: kind.api_version != api_version)

    def _custom(self, group: str, name: str) -> tuple[Kind, ...]:
        for row in self._env.kinds.all():
            if (row.api_version.rpartition("/")[0], row.kind) == (group, name):
                definition = self._definitions.get(row.qualified)
                return () if definition is None else _kinds_of(definition.metadata.name, definition.fields.text)
        return ()


@lru_cache(maxsize=32)
def _kinds_of(name: str, fields: bytes) -> tuple[Kind, ...]:
    """The served versions of a definition. They are cached, because reading a definition takes milliseconds."""
    definition = Unstructured(metadata=ObjectMeta(name=name))
    definition.fields.text = fields
    return kinds_of(definition)
