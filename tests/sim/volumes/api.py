"""A small API for the objects of backups. The real one is too slow for thousands of seeds."""

from __future__ import annotations

import asyncio
import copy
from collections import defaultdict, deque
from types import SimpleNamespace

from controlplane.base.errors import Code
from controlplane.base.limits import RESTORE_REVISIONS
from controlplane.client.interface import AlreadyExistsError, ConflictError, NotFoundError
from controlplane.kube.backups import RESTORE
from controlplane.kube.encoding.unstructured import fields_of, set_fields


def _name_of(kind):
    return kind.__name__ if isinstance(kind, type) else kind.kind


def _kind_of(obj):
    return getattr(obj, "kind", "") or type(obj).__name__


def _merged(values, patch):
    if not isinstance(patch, dict):
        return patch
    values = values if isinstance(values, dict) else {}
    both = values | {key: _merged(values.get(key), value) for key, value in patch.items()}
    return {key: value for key, value in both.items() if value is not None}


class Store:
    """The objects by kind and name. Stored objects never change. ``watchers`` get the kind, the name and the object."""

    def __init__(self):
        self.objects = defaultdict(dict)
        self.revision = 0
        self.watchers = []

    def put(self, obj):
        self.revision += 1
        obj.metadata.resourceVersion = str(self.revision)
        obj.metadata.uid = obj.metadata.uid or f"uid-{self.revision}"
        self.objects[_kind_of(obj)][obj.metadata.name] = obj
        for watcher in self.watchers:
            watcher(_kind_of(obj), obj.metadata.name, obj)
        return obj

    def edit(self, kind, name):
        """Return a copy for :meth:`put`."""
        return copy.deepcopy(self.objects[kind][name])

    def remove(self, kind, name):
        del self.objects[kind][name]
        for watcher in self.watchers:
            watcher(kind, name, None)

    def end_pod(self, name):
        pod = self.edit("Pod", name)
        pod.metadata.deletionTimestamp.seconds, pod.metadata.deletionGracePeriodSeconds = 1, 30
        self.put(pod)

    def snapshot(self):
        return {kind: dict(objects) for kind, objects in self.objects.items()}

    def rewind(self, snapshot):
        self.objects = defaultdict(dict, {kind: dict(objects) for kind, objects in snapshot.items()})
        self.revision += RESTORE_REVISIONS


class Client:
    """``written`` is awaited after each write, with its patch. It may raise an error, or never return."""

    def __init__(self, store, written):
        self._store = store
        self._written = written

    async def get(self, kind, name, namespace=""):
        await asyncio.sleep(0.002)
        if name not in (objects := self._store.objects[_name_of(kind)]):
            raise NotFoundError(Code.NOT_FOUND, name)
        return objects[name]

    async def list(self, kind, **_):
        await asyncio.sleep(0.002)
        return SimpleNamespace(items=list(self._store.objects[_name_of(kind)].values()), continue_token="")

    async def create(self, obj):
        await asyncio.sleep(0.002)
        if obj.metadata.name in self._store.objects[_kind_of(obj)]:
            raise AlreadyExistsError(Code.ALREADY_EXISTS, obj.metadata.name)
        self._store.put(obj)
        await self._written({})

    async def patch(self, kind, name, patch, namespace=""):
        obj, meta = copy.deepcopy(await self.get(kind, name)), patch.get("metadata", {})
        if meta.get("resourceVersion") not in (None, obj.metadata.resourceVersion):
            raise ConflictError(Code.ABORTED, name)
        if _name_of(kind) == "PersistentVolume" and patch.get("spec"):
            assert RESTORE in obj.metadata.annotations, "the API refuses to move a volume without an order"
        annotations = _merged(dict(obj.metadata.annotations), meta.get("annotations", {}))
        obj.metadata.annotations.clear()
        obj.metadata.annotations.update(annotations)
        if _name_of(kind) == "ConfigMap":
            obj.data.update(patch["data"])
        else:
            set_fields(obj, _merged(fields_of(obj), {key: patch[key] for key in patch if key != "metadata"}))
        self._store.put(obj)
        await self._written(patch)
        return obj

    async def delete(self, kind, name, namespace="", uid="", grace_period_s=None):
        obj = await self.get(kind, name)
        if uid not in ("", obj.metadata.uid):
            raise ConflictError(Code.ABORTED, name)
        if _name_of(kind) == "Pod" and grace_period_s is None:
            self._store.end_pod(name)
        else:
            self._store.remove(_name_of(kind), name)
        await self._written({})


class Cache:
    """The cache of one kind. It has at most one index."""

    def __init__(self):
        self._objects, self._handlers, self._index = {}, [], defaultdict(dict)
        self._keys_of = lambda _: ()
        self.on_the_way = deque()

    def get(self, name, namespace=""):
        return self._objects.get(name)

    def list(self):
        return list(self._objects.values())

    def add_index(self, _name, keys_of):
        self._keys_of = keys_of

    def by_index(self, _name, key):
        return list(self._index[key].values())

    def on_change(self, handler):
        self._handlers.append(handler)

    def receive(self):
        name, new = self.on_the_way.popleft()
        if (old := self._objects.pop(name, None)) is not None:
            for key in self._keys_of(old):
                del self._index[key][name]
        if new is not None:
            self._objects[name] = new
            for key in self._keys_of(new):
                self._index[key][name] = new
        for handler in self._handlers:
            handler(old, new)


class Caches:
    """The caches of a manager. Each kind gets its changes in order, after ``lag_s()``."""

    def __init__(self, lag_s):
        self._caches = defaultdict(Cache)
        self._lag_s = lag_s

    def of(self, kind):
        return self._caches[_name_of(kind)]

    def fill(self, store):
        for kind, cache in self._caches.items():
            for pair in store.objects[kind].items():
                cache.on_the_way.append(pair)
                cache.receive()

    def changed(self, kind, name, obj):
        if (cache := self._caches.get(kind)) is not None:
            cache.on_the_way.append((name, obj))
            asyncio.get_running_loop().call_later(self._lag_s(), cache.receive)
