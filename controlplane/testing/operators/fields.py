"""Turns objects into flat fields that two correct runs have in common."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Any, Final

from controlplane.kube.encoding.values import at
from controlplane.kube.quantity import canonical
from controlplane.testing.operators.records import ObjectName
from controlplane.testing.operators.scenario import Manifest

__all__ = ["IgnoreRules", "contains", "flat_fields", "masked", "name_of", "shown"]

_UID: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_MASKS: Final = (
    (re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(?:\.\d+)?(?:Z| ?[+-]\d\d:?\d\d)?"), "<time>"),
    (re.compile(r"(?<![\w.])[12]\d{9}(?:\d{3}){0,3}(?:\.\d+)?(?!\w)"), "<time>"),
    (re.compile(r"(?<![\w.])(?:10|127)(?:\.\d{1,3}){3}(?!\w)"), "<address>"),
    (re.compile(r"kube-api-access-\w{5}"), "kube-api-access"),
)
#: An operator in Go rewrites ``2000m`` as ``2`` whenever it updates an object.
_QUANTITY: Final = re.compile(r"\d{1,9}(\.\d{1,3})?(m|k|Ki|[MG]i?)")
#: Fields whose values depend on the way to a state, and not only on the state.
_HISTORY: Final = re.compile(
    r"(resource-?version|revision|generation|nodeport|nodename|(retry|retries|attempts?|restart|reconcile)_?(count)?s?)$"
    r"|^status\..*message$",
    re.IGNORECASE,
)
#: Notes of kubectl, Kubernetes' controllers and the frameworks for operators.
_BOOKKEEPING: Final = re.compile(
    r"^(kopf\.zalando\.org|javaoperatorsdk\.io|(pv|volume|volume\.beta|deployment)\.kubernetes\.io)/"
    r"|/(last-applied-configuration|last-handled-configuration|kopf-managed|touch-dummy)$"
)
_POD_OWNERS: Final = ("ReplicaSet", "StatefulSet", "DaemonSet", "Job", "ReplicationController")
#: The status of built-in kinds is the work of Kubernetes' controllers. Only its outcome is compared.
_OUTCOMES: Final = ("phase", "readyReplicas", "succeeded", "failed", "capacity")
_SHOWN_CHARS_MAX: Final = 120
#: The whole state is masked after each change, and nearly all of its texts are the same as before.
_CACHED_MAX: Final = 50_000


class IgnoreRules:
    """Patterns such as ``status.lastSeen``, ``Page/*:status.lastSeen`` or ``ConfigMap/cache-*``. ``*`` matches any
    text, and a field includes everything below it."""

    def __init__(self, patterns: Iterable[str]) -> None:
        self._rules: list[tuple[re.Pattern[str], re.Pattern[str] | None]] = []
        for pattern in patterns:
            objects, _, path = pattern.partition(":") if pattern[:1].isupper() or ":" in pattern else ("*", "", pattern)
            objects = objects if "/" in objects else f"{objects}/*"
            below = re.compile(_glob(path.removeprefix(".")) + r"([.\[].*)?") if path else None
            self._rules.append((re.compile(_glob(objects), re.IGNORECASE), below))

    def has_object(self, name: ObjectName) -> bool:
        return None in self._paths(name)

    def filter(self, name: ObjectName, fields: dict[str, str]) -> dict[str, str]:
        """Return the fields that are not ignored."""
        paths = [one for one in self._paths(name) if one is not None]
        if not paths:
            return fields
        return {path: value for path, value in fields.items() if not any(one.fullmatch(path) for one in paths)}

    def _paths(self, name: ObjectName) -> list[re.Pattern[str] | None]:
        return [path for objects, path in self._rules if objects.fullmatch(f"{name.kind}/{name.name}")]


def _glob(pattern: str) -> str:
    return ".*".join(map(re.escape, re.split(r"\*+", pattern)))


def name_of(manifest: Manifest) -> ObjectName:
    metadata = manifest["metadata"]
    return ObjectName(manifest["kind"], metadata.get("namespace", ""), metadata["name"])


def flat_fields(manifest: Manifest) -> dict[str, str]:
    """Return the fields of an object that are compared, as JSON texts by their paths. Secrets become digests."""
    metadata = manifest["metadata"]
    kept = {name: value for name, value in manifest.items() if name not in ("apiVersion", "kind", "metadata")}
    kept["metadata"] = {name: metadata.get(name) for name in ("labels", "finalizers", "deletionTimestamp")} | {
        "ownerReferences": {one["kind"]: one["uid"] for one in metadata.get("ownerReferences", ())},
        "annotations": {
            name: value
            for name, value in metadata.get("annotations", {}).items()
            if not _BOOKKEEPING.search(name) and '"retries":' not in value  # kopf's progress, with any prefix
        },
    }
    status = kept["status"] if isinstance(kept.get("status"), dict) else {}
    group = manifest["apiVersion"].rpartition("/")[0]
    if "." not in group:
        kept["status"] = {name: status.get(name) or None for name in _OUTCOMES}
    elif status:
        kept["status"] = {name: value for name, value in status.items() if name != "kopf"}
    if manifest["kind"] == "Secret" and not group:
        kept["data"] = {name: _digest(value) for name, value in manifest.get("data", {}).items()}
    if manifest["kind"] == "Pod" and not group:
        kept["status"]["ready"] = contains(status, {"conditions": [{"type": "Ready", "status": "True"}]})
        if any(kind in _POD_OWNERS for kind in kept["metadata"]["ownerReferences"]):  # the owner has the template
            kept["spec"] = {"images": [one.get("image") for one in at(manifest, "spec", "containers")]}
            kept["metadata"] |= {"labels": None, "annotations": None}
    fields = dict(_flatten("", kept))
    if (observed := status.get("observedGeneration")) is not None and "." in group:
        fields["status.observedGeneration"] = "<current>" if observed == metadata.get("generation") else "<outdated>"
    return fields


def _digest(secret: str) -> str:
    return f"<secret {hashlib.sha256(secret.encode()).hexdigest()}>"


def _flatten(path: str, value: Any) -> Iterator[tuple[str, str]]:
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from _flatten(f"{path}.{name}" if path else name, inner)
    elif isinstance(value, list) and any(isinstance(one, dict | list) for one in value):
        for key, inner in zip(_keys(value), value, strict=True):
            yield from _flatten(f"{path}[{key}]", inner)
    elif isinstance(value, list) and value:
        # The order of finalizers, and of names in a status, depends on the order of events.
        is_set = path.startswith(("status.", "metadata."))
        yield path, json.dumps(sorted(value, key=str) if is_set else value, ensure_ascii=False)
    elif isinstance(value, str) and _QUANTITY.fullmatch(value):
        yield path, json.dumps(canonical(value))
    elif value not in (None, "", []):
        yield path, json.dumps(value, ensure_ascii=False)


def _keys(items: list[Any]) -> list[Any]:
    """Name the items of a list by a field that tells them apart, so that their order does not matter."""
    for name in ("type", "name"):
        keys = [one.get(name) if isinstance(one, dict) else None for one in items]
        if all(isinstance(key, str) for key in keys) and len(set(keys)) == len(keys):
            return keys
    return list(range(len(items)))


def masked(fields: Mapping[str, str], describe_uid: Callable[[str], str]) -> dict[str, str]:
    """Replace times, addresses, uids and revisions, which differ between correct runs."""

    def mask(text: str) -> str:
        text, has_uid = _masked_text(text)
        return _UID.sub(lambda found: describe_uid(found[0]), text) if has_uid else text

    return {mask(path): mask(value) for path, value in fields.items() if value[0] == "<" or not _is_history(path)}


@lru_cache(maxsize=_CACHED_MAX)
def _masked_text(text: str) -> tuple[str, bool]:
    """Mask everything but uids, and say whether there are any."""
    parts = re.split(f"({_UID.pattern})", text)
    for pattern, replacement in _MASKS:
        parts[::2] = [pattern.sub(replacement, part) for part in parts[::2]]
    return "".join(parts), len(parts) > 1


@lru_cache(maxsize=_CACHED_MAX)
def _is_history(path: str) -> bool:
    return _HISTORY.search(path) is not None


def shown(value: str) -> str:
    """Return a field's value for a report."""
    if value.startswith('"<secret '):
        return "a secret value"
    return value if len(value) <= _SHOWN_CHARS_MAX else f"{value[:_SHOWN_CHARS_MAX]}..."


def contains(value: Any, wanted: Any) -> bool:
    """Whether a value has all wanted fields. Each wanted item of a list must match one of the list's items."""
    if isinstance(wanted, dict):
        return isinstance(value, dict) and all(contains(value.get(name), one) for name, one in wanted.items())
    if isinstance(wanted, list):
        return isinstance(value, list) and all(any(contains(item, one) for item in value) for one in wanted)
    if isinstance(value, str) and isinstance(wanted, int):  # YAML reads `status: True` as a boolean
        return value.lower() == str(wanted).lower()
    return bool(value == wanted)
