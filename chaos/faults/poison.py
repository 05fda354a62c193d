"""Objects that may break controllers and caches, stored next to the workload, as users and other programs could store
them.

- ConfigMaps with random owner references: some form cycles, some own themselves, and some are deleted, with every
  propagation policy.
- CustomResourceDefinitions almost as large as a request may be.
- Values under /registry that are not valid objects, stored through the etcd API.

One seed determines all of them. They are in a namespace and under names of their own, so that undoing finds all of
them. A user's list fails while it contains an invalid value, so the lists of other namespaces must contain none.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from chaos.cluster.cluster import TestCluster
from chaos.cluster.selectors import pick, sample
from chaos.cluster.undo import JSON, FaultError, Injection, Undo
from chaos.faults.fault import Fault
from chaos.parameters import Parameter, Whole, checked
from controlplane.base.errors import StatusError
from controlplane.base.limits import OBJECT_BYTES_MAX
from controlplane.base.rand import Rand, SeededRand
from controlplane.client import AlreadyExistsError, ApiError, NotFoundError, UnavailableError
from controlplane.client.etcd_client import Acknowledged, prefix_end
from controlplane.kube.kinds import DEFINITIONS
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Namespace
from controlplane.pb.k8s.runtime_pb2 import TypeMeta, Unknown
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = ["FAULTS", "Owned", "definition", "graph", "values"]

POLICIES: Final = ("Background", "Foreground", "Orphan")
_OWNERS_MAX: Final = 3
_AT_ONCE: Final = 8
_GONE_S: Final = 60.0
_POLL_S: Final = 0.1
#: Path under /registry, API version and kind. Jobs, Secrets and CustomResourceDefinitions are stored as JSON. The other
#: kinds are stored as protobuf messages.
_PLACES: Final = (
    ("pods/{namespace}", "v1", "Pod"),
    ("replicasets/{namespace}", "apps/v1", "ReplicaSet"),
    ("deployments/{namespace}", "apps/v1", "Deployment"),
    ("services/specs/{namespace}", "v1", "Service"),
    ("endpointslices/{namespace}", "discovery.k8s.io/v1", "EndpointSlice"),
    ("minions", "v1", "Node"),
    ("jobs/{namespace}", "batch/v1", "Job"),
    ("secrets/{namespace}", "v1", "Secret"),
    ("apiextensions.k8s.io/customresourcedefinitions", "apiextensions.k8s.io/v1", "CustomResourceDefinition"),
)
_DEPTH: Final = 50_000
#: Less than the size limit of a stored object, because the server adds managed fields.
_DEFINITION_BYTES: Final = OBJECT_BYTES_MAX * 8 // 10


@dataclass(frozen=True, slots=True)
class Owned:
    """One object of an ownership graph.

    ``owners`` has the positions of its owners in the graph, and whether the object blocks the deletion of that owner.
    ``policy`` is the propagation policy with which the object is deleted; empty if it is not deleted.
    """

    owners: tuple[tuple[int, bool], ...]
    policy: str


def graph(size: int, rand: Rand) -> list[Owned]:
    """Return objects that own each other at random. The first owns itself; the second and the third own each other."""
    found = []
    for n in range(size):
        owners = set(sample(range(size), rand.randint(0, _OWNERS_MAX), rand))
        owners |= {0: {0}, 1: {2}, 2: {1}}.get(n, set())
        policy = pick(("", *POLICIES), rand)
        found.append(Owned(tuple((owner, rand.random() < 0.5) for owner in sorted(owners)), policy))
    return found


def definition(group: str, size_bytes: int, rand: Rand) -> dict[str, Any]:
    """Return the spec of a CustomResourceDefinition of about this size as JSON."""
    fields: dict[str, JSON] = {}
    size = 0
    while size < size_bytes:
        field = {"type": "string", "description": rand.token(100).hex(), "pattern": "^[a-z]+$", "maxLength": 63}
        fields[f"field{len(fields)}"] = field
        size += len(json.dumps(field)) + len(f'"field{len(fields)}": , ')
    schema = {"type": "object", "properties": {"spec": {"type": "object", "properties": fields}}}
    return {
        "group": group,
        "scope": "Namespaced",
        "names": {"plural": "things", "singular": "thing", "kind": "Thing", "listKind": "ThingList"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}],
    }


def values(token: str, count: int, rand: Rand) -> dict[bytes, bytes]:
    """Return keys of the resource API with invalid values, as another program may have written them: a value that is no
    object, a truncated object, an object of another kind, and an object nested more deeply than any parser accepts."""
    found = {}
    for n, key in enumerate(_keys(token, count)):
        _, api_version, kind = _PLACES[n % len(_PLACES)]
        name = f"{token}-{n}"
        typed = kind not in {"Job", "Secret", "CustomResourceDefinition"}
        whole = _message(api_version, kind, name) if typed else _json(api_version, kind, name, "{}")
        match n // len(_PLACES) % 4:
            case 0:
                found[key] = pick((b"", b"null", b"no object", rand.token(200)), rand)
            case 1:
                found[key] = whole[: rand.randint(1, len(whole) - 1)]
            case 2:
                found[key] = _message("v1", "ConfigMap", name)
            case _:
                nested = '{"a":' * _DEPTH + "0" + "}" * _DEPTH
                deep = _message(api_version, kind, name, b"\x0b" * _DEPTH)  # nested protobuf groups with field number 1
                found[key] = deep if typed else _json(api_version, kind, name, nested)
    return found


def _keys(token: str, count: int) -> list[bytes]:
    folders = [folder.format(namespace=token) for folder, _, _ in _PLACES]
    return [f"/registry/{folders[n % len(folders)]}/{token}-{n}".encode() for n in range(count)]


def _message(api_version: str, kind: str, name: str, more: bytes = b"") -> bytes:
    """Return an object with only its metadata, in Kubernetes' protobuf storage format."""
    raw = ConfigMap()  # the metadata is the first field of all kinds
    raw.metadata.name, raw.metadata.namespace = name, "default"
    head = TypeMeta(apiVersion=api_version, kind=kind)
    stored: bytes = Unknown(typeMeta=head, raw=raw.SerializeToString() + more).SerializeToString()
    return b"k8s\0" + stored


def _json(api_version: str, kind: str, name: str, spec: str) -> bytes:
    metadata = json.dumps({"name": name, "namespace": "default"})
    return f'{{"apiVersion":"{api_version}","kind":"{kind}","metadata":{metadata},"spec":{spec}}}'.encode()


class Poison(Fault):
    """Objects that may break controllers and caches; the module's documentation lists them."""

    name = "poison"
    doc = "create objects that own each other in circles, huge definitions, and invalid values; healing removes them"
    target = ""
    params: Mapping[str, Parameter] = {
        "objects": Whole("number of objects that own each other, 60 by default", 3, 1000, default=60),
        "definitions": Whole("number of huge definitions, 3 by default", 0, 20, default=3),
        "values": Whole("number of invalid values, 72 by default", 0, 1000, default=72),
    }

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        given = checked(self.name, params, self.params)
        objects = given["objects"]
        definitions = given["definitions"]
        count = given["values"]
        token = f"chaos-poison-{rand.token(4).hex()}"
        args = {"token": token, "objects": objects, "definitions": definitions, "values": count}
        says = f"{objects} objects that own each other, {definitions} huge definitions, {count} invalid values"
        return Injection(self.name, (), args, (Undo(self.name, args),), quorum_lost=False, says=says)

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        token, rand = injection.args["token"], SeededRand(injection.args["token"])
        stored = {
            "objects": await _store_graph(cluster, token, graph(injection.args["objects"], rand)),
            "definitions": 0,
            "values": 0,
        }
        for group in _groups(injection.args):
            made = _definition(group, definition(group, _DEFINITION_BYTES, rand))
            stored["definitions"] += await _accepted(cluster, [partial(cluster.client.create, made)])
        for key, value in values(token, injection.args["values"], rand).items():
            stored["values"] += isinstance(await cluster.kv.put(key, value), Acknowledged)
        refused = [what for what, count in stored.items() if not count and injection.args[what]]
        return {"poison": stored, "bit": not refused}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        token = undo.args["token"]
        # Undoing deletes the keys directly: with controllers, an object that owns itself would wait for its own
        # deletion.
        owned = f"/registry/configmaps/{token}/".encode()
        ranges = {owned: prefix_end(owned)} | dict.fromkeys(_keys(token, undo.args["values"]), b"")
        for key, end in ranges.items():
            if not isinstance(removed := await cluster.kv.delete(key, range_end=end), Acknowledged):
                raise FaultError(f"removing {key.decode()} failed: {removed}")
        kinds: list[tuple[Any, str]] = [(DEFINITIONS.as_type, f"things.{group}") for group in _groups(undo.args)]
        for kind, name in (*kinds, (Namespace, token)):
            await _remove(cluster, kind, name)


FAULTS: Final[tuple[Fault, ...]] = (Poison(),)


async def _store_graph(cluster: TestCluster, namespace: str, objects: Sequence[Owned]) -> int:
    """Store an ownership graph and delete some of its objects; return how many objects were created. An owner reference
    contains the owner's uid, so all objects are created before any reference is set."""
    room = Namespace()
    room.metadata.name = namespace
    await _accepted(cluster, [partial(cluster.client.create, room)])
    uids: dict[int, str] = {}

    async def create(n: int) -> None:
        made = ConfigMap()
        made.metadata.name, made.metadata.namespace = f"owned-{n}", namespace
        try:
            made = await cluster.client.create(made)
        except AlreadyExistsError:  # an earlier attempt created it, but its answer was lost
            made = await cluster.client.get(ConfigMap, made.metadata.name, namespace=namespace)
        uids[n] = made.metadata.uid

    async def own(n: int) -> None:
        owners = [
            {"apiVersion": "v1", "kind": "ConfigMap", "name": f"owned-{owner}", "uid": uids[owner],
             "blockOwnerDeletion": blocks}
            for owner, blocks in objects[n].owners if owner in uids
        ]  # fmt: skip
        patch = {"metadata": {"ownerReferences": owners}}
        await cluster.client.patch(ConfigMap, f"owned-{n}", patch, namespace=namespace)

    async def delete(n: int) -> None:
        policy = objects[n].policy
        await cluster.client.delete(ConfigMap, f"owned-{n}", namespace=namespace, propagation_policy=policy)

    await _accepted(cluster, [partial(create, n) for n in range(len(objects))])
    await _accepted(cluster, [partial(own, n) for n in uids if objects[n].owners])
    await _accepted(cluster, [partial(delete, n) for n in uids if objects[n].policy])
    return len(uids)


async def _accepted(cluster: TestCluster, calls: Iterable[Callable[[], Awaitable[Any]]]) -> int:
    """Make these API calls, a few at a time; return how many the API accepted. Raises UnavailableError if the API did
    not answer."""
    room = asyncio.Semaphore(_AT_ONCE)

    async def ask(call: Callable[[], Awaitable[Any]]) -> bool:
        async with room:
            try:
                await cluster.patiently(call)
            except UnavailableError:
                raise
            except AlreadyExistsError:
                return True  # an earlier attempt created it, but its answer was lost
            except ApiError:
                return False  # the API may refuse the call, or a controller may have changed the object first
            return True

    return sum(await asyncio.gather(*map(ask, calls)))


def _groups(args: Mapping[str, JSON]) -> list[str]:
    return [f"{args['token']}-{n}.example" for n in range(args["definitions"])]


def _definition(group: str, spec: JSON) -> api_pb2.Unstructured:
    made = api_pb2.Unstructured(api_version=DEFINITIONS.api_version, kind=DEFINITIONS.kind)
    made.metadata.name = f"things.{group}"
    made.fields.text = json.dumps({"spec": spec}, sort_keys=True, separators=(",", ":")).encode()
    return made


async def _remove(cluster: TestCluster, kind: Any, name: str) -> None:
    """Delete an object and wait until it is gone. Raises FaultError on timeout."""
    deadline_s = cluster.clock.monotonic() + _GONE_S
    while True:
        try:
            await cluster.patiently(lambda: cluster.client.delete(kind, name))
        except NotFoundError:
            return
        except StatusError as error:
            if cluster.clock.monotonic() > deadline_s:
                raise FaultError(f"removing {name} failed: {error}") from error
        if cluster.clock.monotonic() > deadline_s:
            raise FaultError(f"{name} was deleted, but still exists after {_GONE_S:g} s")
        await cluster.clock.sleep(_POLL_S)
