"""Turns objects into flat fields that two correct runs have in common.

A value that looks like a time or a uid is masked, and its original is kept beside it. ``compare`` uses the original
if it is the same in all runs without faults, so a size in bytes is not mistaken for a Unix time.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any, Final

from controlplane.kube.encoding.values import at
from controlplane.kube.quantity import canonical
from controlplane.testing.operators.records import ObjectName
from controlplane.testing.operators.scenario import Manifest

__all__ = [
    "IgnoreRules",
    "allocated_addresses",
    "contains",
    "flat_fields",
    "is_message",
    "masked",
    "name_of",
    "shown",
    "times_and_uids",
    "unix_time_s",
]

_ADDRESS: Final = re.compile(r"(?<![\w.])\d{1,3}(?:\.\d{1,3}){3}(?!\w)")
#: The parts of a text that may differ between correct runs.
_VARIABLE: Final = re.compile(
    r"(?P<uid>[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})"
    r"|(?P<time>\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(?:\.\d+)?(?:Z| ?[+-]\d\d:?\d\d)?"
    r"|(?<![\w.])[12]\d{9}(?:\d{3}){0,3}(?:\.\d+)?(?!\w))"
    rf"|(?P<address>{_ADDRESS.pattern})"
    r"|(?P<volume>kube-api-access-\w{5})"
)
#: An operator in Go rewrites ``2000m`` as ``2`` whenever it updates an object.
_QUANTITY: Final = re.compile(r"\d{1,9}(\.\d{1,3})?(m|k|Ki|[MG]i?)")
#: Whole numbers at these paths count writes or attempts, so they depend on the way to a state. In a spec or in data, a
#: revision or a number of retries is a setting.
_COUNTER: Final = re.compile(
    r"(resource-?version|generation)$"
    r"|^(status\.|(.*\.)?metadata\.|(?=revision$)).*(revision|(retry|retries|attempts?|restart|reconcile)_?(count)?s?)$",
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
            if not _BOOKKEEPING.search(name)
            and not ('"retries":' in value and '"started":' in value)  # kopf's progress, with any prefix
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


def allocated_addresses(manifest: Manifest) -> list[str]:
    """Return the IPv4 addresses that the cluster has given to a pod or a Service."""
    if manifest["kind"] not in ("Pod", "Service"):
        return []
    return _ADDRESS.findall(str([manifest.get("status"), at(manifest, "spec", "clusterIP")]))


def masked(
    fields: Mapping[str, str], describe_uid: Callable[[str], str | None], addresses: Container[str] = ()
) -> tuple[dict[str, str], list[tuple[str, str]]]:
    """Return the fields without what may differ between correct runs, and the originals of doubtful values.

    Args:
        describe_uid: names the object that has a uid, or returns None.
        addresses: the addresses that the cluster has allocated. Others are compared, except for loopback.
    """

    def certain(found: re.Match[str]) -> str:
        if found["address"] and (found[0] in addresses or found[0].startswith("127.")):
            return "<address>"
        return "kube-api-access" if found["volume"] else (found["uid"] and describe_uid(found[0])) or found[0]

    def doubtful(found: re.Match[str]) -> str:
        return f"<{found.lastgroup}>" if found["time"] or found["uid"] else found[0]

    def mask(text: str) -> tuple[str, str]:
        if _is_plain(text):
            return text, text
        original = _VARIABLE.sub(certain, text)
        return _VARIABLE.sub(doubtful, original), original

    kept, originals = {}, []
    for raw_path, value in fields.items():
        if value.strip('"').isdigit() and _is_counter(raw_path):
            continue
        path, (text, original) = mask(raw_path)[0], mask(value)
        if is_message(path):
            originals.append((path, text))
            continue
        kept[path] = text
        if text != original:
            originals.append((path, original))
    return kept, originals


def is_message(path: str) -> bool:
    """Whether a field is free text in a status, which often mentions the last error."""
    return path.startswith("status.") and path.endswith(("message", "Message"))


def times_and_uids(original: str) -> list[str]:
    """Return the parts of an original value that ``masked`` has replaced."""
    return [found[0] for found in _VARIABLE.finditer(original) if found["time"] or found["uid"]]


def unix_time_s(text: str) -> float | None:
    """Read a date, or a Unix time in any unit. Return None for other texts."""
    if re.fullmatch(r"\d{10}[\d.]*", text):
        return float(text[:10])
    try:
        date = datetime.fromisoformat(re.sub(" (?=[+-])", "", text))
    except ValueError:
        return None
    return date.replace(tzinfo=date.tzinfo or UTC).timestamp()


@lru_cache(maxsize=_CACHED_MAX)
def _is_plain(text: str) -> bool:
    return _VARIABLE.search(text) is None


@lru_cache(maxsize=_CACHED_MAX)
def _is_counter(path: str) -> bool:
    return _COUNTER.search(path) is not None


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
