"""Makes up the usual scenarios from a sample resource and its definition."""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from controlplane.api.patches.patch import merge_patch
from controlplane.kube.encoding.values import at
from controlplane.testing.operators.scenario import Manifest, Scenario, ScenarioStep, apply_step, reference_to

__all__ = ["custom_resources", "finishing_scenario", "usual_scenarios"]

_CHANGES_MAX: Final = 3
_COUNT: Final = re.compile(r"replica|size|count|worker|instance|member|node|shard|server", re.IGNORECASE)
_STORAGE: Final = re.compile(r"storage|size|capacity|disk|volume", re.IGNORECASE)
_QUANTITY: Final = re.compile(r"(\d+)([KMGT]i?)")
#: Fields that refer to something else, so that another value would be meaningless.
_REFERENCE: Final = re.compile(
    r"(name|namespace|ref|kind|type|class|port|path|url|host|policy|version)$", re.IGNORECASE
)


class _Change(NamedTuple):
    """A new value for a field. A sample gets one change of each ``sort``, and lower sorts are more valuable."""

    sort: int
    path: tuple[str, ...]
    old: Any
    new: Any


def custom_resources(manifests: Sequence[Manifest], definitions: Sequence[Manifest]) -> list[Manifest]:
    """Return the manifests whose kind is defined by one of the definitions, except for kopf's leader election."""
    return [one for one in manifests if _schema(one, definitions) is not None and "KopfPeering" not in one["kind"]]


def usual_scenarios(sample: Sequence[Manifest], setup: Sequence[Manifest]) -> list[Scenario]:
    """Return the scenarios: create, change (up to three fields), delete, and delete and create again.

    All objects of the sample are created. The first custom resource is the one that changes and is deleted.
    """
    if all(one["metadata"].get("namespace") in (None, "", "default") for one in sample):
        # Objects without a namespace also go to default, but can follow an operator that watches only another one.
        sample = [one | {"metadata": merge_patch(one["metadata"], {"namespace": None})} for one in sample]
    subject = (custom_resources(sample, setup) or [one for one in sample if "." in one["apiVersion"]] or sample)[0]
    target, namespace = reference_to(subject), subject["metadata"].get("namespace", "")
    create, delete = apply_step(list(sample)), ScenarioStep("delete", target, namespace)
    scenarios = [Scenario("create", (create,))]
    for change in _changes(subject, _schema(subject, setup) or {}):
        # A number also goes back, because scaling down has bugs of its own.
        values = (change.new, change.old) if isinstance(change.new, int) else (change.new,)
        patches = (ScenarioStep("patch", target, namespace, {"patch": _nested(change.path, value)}) for value in values)
        name = re.sub(r"[^\w.-]", "-", f"change-{'.'.join(change.path[1:])}")
        scenarios.append(Scenario(name, (create, *patches), first_new_step=2, is_guess=True))
    scenarios.append(Scenario("delete", (create, delete), first_new_step=2))
    scenarios.append(Scenario("recreate", (create, delete, apply_step([subject])), first_new_step=3))
    return scenarios


def finishing_scenario(create: Scenario, objects: Sequence[Manifest]) -> Scenario | None:
    """Return a scenario in which the pods that are meant to end succeed. None if ``objects`` has no such pods."""
    for pod in objects:
        is_task = pod["kind"] == "Pod" and at(pod, "spec", "restartPolicy") in ("Never", "OnFailure")
        if is_task and at(pod, "status", "phase") == "Running":
            step = ScenarioStep("pods", "", values={"do": "succeed", "exit_code": 0, "after_s": 0, "only_tasks": True})
            return Scenario("finish", (*create.steps, step), create.checks, create.ignore, first_new_step=2)
    return None


def _schema(manifest: Manifest, definitions: Sequence[Manifest]) -> dict[str, Any] | None:
    group, _, version = manifest["apiVersion"].rpartition("/")
    for one in definitions:
        if (at(one, "spec", "group"), at(one, "spec", "names", "kind")) == (group, manifest["kind"]):
            versions = [each for each in at(one, "spec", "versions") or () if at(each, "name") == version]
            return dict(at(versions[0], "schema", "openAPIV3Schema") or {}) if versions else {}
    return None


def _changes(manifest: Manifest, schema: dict[str, Any]) -> list[_Change]:
    top = "spec" if "spec" in manifest or at(schema, "properties", "spec") else "data"
    leaves = _leaves((top,), manifest.get(top) or {}, at(schema, "properties", top) or {})
    found = [change for leaf in leaves if (change := _change(*leaf))]
    best: dict[int, _Change] = {}
    for change in sorted(found, key=lambda one: (one.sort, len(one.path))):
        best.setdefault(change.sort, change)
    return list(best.values())[:_CHANGES_MAX]


def _leaves(path: tuple[str, ...], value: Any, schema: Any) -> Iterator[tuple[tuple[str, ...], Any, dict[str, Any]]]:
    """Yield the values outside of lists, including the schema's defaults, each with its path and its schema."""
    schema = schema if isinstance(schema, dict) else {}
    if not isinstance(value, dict):
        yield path, value, schema
        return
    properties = schema.get("properties") or {}
    defaults = {name: one["default"] for name, one in properties.items() if isinstance(one, dict) and "default" in one}
    for name, inner in (value | defaults | value).items():
        if name not in ("selector", "labels", "metadata", "resources") or "storage" in str(inner):
            yield from _leaves((*path, name), inner, properties.get(name))


def _change(path: tuple[str, ...], value: Any, schema: dict[str, Any]) -> _Change | None:
    name = path[-1]
    if choices := [one for one in schema.get("enum", ()) if one != value]:
        return _Change(4, path, value, choices[0])
    if isinstance(value, bool):
        return _Change(5, path, value, not value)
    if isinstance(value, int) and not _REFERENCE.search(name):
        new = value + 1 if value < schema.get("maximum", value + 1) else value - 1
        return _Change(0 if _COUNT.search(name) else 6, path, value, new)
    if not isinstance(value, str) or "enum" in schema:
        return None
    if quantity := _QUANTITY.fullmatch(value):
        doubled = f"{int(quantity[1]) * 2}{quantity[2]}"
        return _Change(1 if _STORAGE.search(name) else 7, path, value, doubled)
    if name.lower().endswith(("image", "version", "tag")) and (number := re.search(r"\d+(?=\D*$)", value)):
        return _Change(3, path, value, f"{value[: number.start()]}{int(number[0]) + 1}{value[number.end() :]}")
    return None if _REFERENCE.search(name) or "format" in schema else _Change(2, path, value, _longer(path, value))


def _longer(path: tuple[str, ...], text: str) -> str:
    """Append a digit to a text, or to its content if the text is base64."""
    try:
        content = base64.b64decode(text, validate=True)
    except ValueError:
        return f"{text}2"
    # Many plain words are valid base64 too.
    is_encoded = text.endswith("=") or "data" in path or re.fullmatch(rb"[\s!-~]+", content)
    return base64.b64encode(content + b"2").decode() if is_encoded else f"{text}2"


def _nested(path: Sequence[str], value: Any) -> Any:
    return {path[0]: _nested(path[1:], value)} if path else value
