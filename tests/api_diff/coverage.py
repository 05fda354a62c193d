"""List the fields of the served kinds that no sample has: ``python -m tests.api_diff.coverage [KIND...]``.

A field of a type counts once in each kind that uses the type. So a probe's fields are needed in a pod and in each
workload, but in only one of their probes.
"""

from __future__ import annotations

import sys
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from typing import Any, Final

from controlplane.kube.encoding.schema import REFERENCE, definition, published_kinds
from tests.api_diff import data
from tests.api_diff.sampling import all_samples
from tests.api_diff.values import Object

#: The name of a definition, and of one of its properties.
Field = tuple[str, str]

#: Kinds that only servers send, and that are not lists.
_ANSWERS: Final = ("APIGroup", "APIVersions", "ComponentStatus", "Status", "WatchEvent")


def missing_fields(objects: Iterable[Object]) -> dict[str, list[str]]:
    """Return a path to each field that none of the objects has, by API version and kind."""
    roots = {
        kind: name
        for kind, name in published_kinds().items()
        if kind.rpartition("/")[2] not in _ANSWERS and not kind.endswith(("List", "Options"))
    }
    present: dict[str, set[Field]] = defaultdict(set)
    for obj in objects:
        if (kind := f"{obj['apiVersion']}/{obj['kind']}") in roots:
            present[kind].update(_fields_in(obj, {"$ref": roots[kind]}))
    found = {
        kind: [path for field, path in _fields_of(name).items() if field not in present[kind]]
        for kind, name in roots.items()
    }
    return {kind: sorted(paths) for kind, paths in found.items() if paths}


def sent_objects() -> list[Object]:
    """Return all samples, and the bodies of the requests to subresources."""
    bodies = (entry["body"] for entry in data.documents("subresources.yaml") if "kind" in entry["body"])
    return [*(sample.obj for sample in all_samples()), *bodies]


def _referenced(node: Object) -> str:
    return str(node.get("$ref") or node.get("allOf", [{}])[0].get("$ref", "")).removeprefix(REFERENCE)


def _fields_in(value: Any, node: Object) -> Iterator[Field]:
    if isinstance(value, list):
        for item in value:
            yield from _fields_in(item, node.get("items", {}))
    elif isinstance(value, dict):
        name = _referenced(node)
        properties = definition(name).get("properties", {}) if name else {}
        for key, inner in value.items():
            if key in properties:
                yield name, key
            yield from _fields_in(inner, properties.get(key) or node.get("additionalProperties") or {})


def _fields_of(root: str) -> dict[Field, str]:
    """Return all fields that a definition reaches, each with its shortest path.

    The metadata and the status of kinds that are never stored are left out, because a request cannot set them.
    """
    is_stored = not root.endswith(("Review", ".TokenRequest", ".Eviction", ".Binding", ".Scale"))
    found: dict[Field, str] = {}
    queue = deque([(root, "")])
    while queue:
        name, path = queue.popleft()
        for key, node in definition(name).get("properties", {}).items():
            if (name, key) in found or (name == root and not is_stored and key in ("metadata", "status")):
                continue
            found[name, key] = inner = f"{path}{key}"
            while element := node.get("items") or node.get("additionalProperties"):
                node, inner = element, f"{inner}[]"
            if _referenced(node):
                queue.append((_referenced(node), f"{inner}."))
    return found


def _main(kinds: list[str]) -> int:
    missing = missing_fields(sent_objects())
    missing = {kind: paths for kind, paths in missing.items() if not kinds or kind.rpartition("/")[2] in kinds}
    for kind, paths in missing.items():
        sys.stdout.write(f"{kind}: {len(paths)} fields are in no sample\n")
        if kinds:
            sys.stdout.writelines(f"  {path}\n" for path in paths)
    return 1 if missing else 0


if __name__ == "__main__":
    sys.exit(_main(sys.argv[1:]))
