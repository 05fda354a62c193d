"""Compare the answers of the two servers."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final

from tests.api_diff.servers import Answer
from tests.api_diff.values import ABSENT, FREE_MAPS, Object, Place, brief, general, shown, walk


class Aspect(StrEnum):
    """What is compared. Each aspect gets an agreement figure. The most harmful come first."""

    VERDICT = "verdict"  # accepted or refused
    OBJECT = "object"  # both accepted: the defaulted object
    GENERATION = "generation"  # both accepted: metadata.generation
    OWNERS = "managedFields"  # both accepted
    STATUS = "code and reason"  # the HTTP status, and the reason of a refusal
    CAUSE_PATHS = "cause paths"  # both refused with the same code: the fields that are named
    CAUSE_TYPES = "cause types"  # both name a field: FieldValueRequired, FieldValueInvalid, ...
    WARNINGS = "warnings"  # both accepted: the fields that warnings name


@dataclass(frozen=True)
class Difference:
    """One difference between two answers. `name` is its class, such as `too lax`."""

    aspect: Aspect
    name: str
    path: str
    kubernetes: str
    quarterdeck: str


#: Paths whose values each server chooses for itself. Only their presence is compared.
CHOSEN: Final = re.compile(
    r"metadata\.(uid|creationTimestamp)|.*controller-uid|spec\.(clusterIP|clusterIPs\[\]|healthCheckNodePort)"
    r"|spec\.ports\[\]\.nodePort|status\.lastPhaseTransitionTime|status\.conditions\[\]\.last\w+Time"
)
#: Paths that are not compared as a part of the object. The last ones describe the user who asks for a certificate.
SKIPPED: Final = re.compile(r"metadata\.(resourceVersion|managedFields|generation)|spec\.(username|groups|extra)")


def unequal(left: Any, right: Any, place: Place = ()) -> Iterator[tuple[Place, Any, Any]]:
    """Yield the outermost places at which two objects differ, with both values."""
    if left == right:
        return
    path = general(shown(place))
    if SKIPPED.fullmatch(path):
        return
    if isinstance(left, dict) and isinstance(right, dict):
        for name in {**left, **right}:
            yield from unequal(left.get(name, ABSENT), right.get(name, ABSENT), (*place, name))
    elif isinstance(left, list) and isinstance(right, list) and len(left) == len(right):
        for index, (one, other) in enumerate(zip(left, right, strict=True)):
            yield from unequal(one, other, (*place, index))
    elif not (CHOSEN.fullmatch(path) and not any(one in (ABSENT, "None") for one in (left, right))):
        yield place, left, right


def without_chance(obj: Object) -> Object:
    """Replace the random suffixes of generated names."""
    text = re.sub(r"kube-api-access-\w{5}", "kube-api-access", json.dumps(obj))
    meta = obj.get("metadata", {})
    if (prefix := meta.get("generateName")) and meta.get("name", "")[:-5] == prefix[:58]:
        text = text.replace(meta["name"], prefix)
    return dict(json.loads(text))


def compare_objects(theirs: Object, ours: Object) -> Iterator[Difference]:
    for place, left, right in unequal(without_chance(theirs), without_chance(ours)):
        # An absent field and an empty one mean the same to most typed clients, but not to JSON patches or CEL.
        # Keys of labels and selectors count even without a value.
        is_key = len(place) > 1 and place[-2] in FREE_MAPS
        is_form = not is_key and all(value is ABSENT or not value for value in (left, right))
        name = "empty or absent" if is_form else "other value"
        yield Difference(Aspect.OBJECT, name, general(shown(place)), brief(left), brief(right))
    left, right = (obj.get("metadata", {}).get("generation", ABSENT) for obj in (theirs, ours))
    if left != right:
        yield Difference(Aspect.GENERATION, "generation", "metadata.generation", brief(left), brief(right))


def owned(obj: Object) -> dict[str, set[str]]:
    """The paths in managedFields, for each manager, operation and subresource."""
    found = {}
    for entry in obj.get("metadata", {}).get("managedFields", []):
        owner = "/".join(filter(None, (entry.get(part) for part in ("manager", "operation", "subresource"))))
        leaves = (place for place, inner in walk(entry.get("fieldsV1", {})) if place and not inner)
        found[owner] = {"/".join(str(step).removeprefix("f:") for step in place) for place in leaves}
    return found


def compare_owners(theirs: Object, ours: Object) -> Iterator[Difference]:
    left, right = owned(without_chance(theirs)), owned(without_chance(ours))
    if left and not right:
        yield Difference(Aspect.OWNERS, "owners not recorded", "", brief(sorted(left)), brief(sorted(right)))
        return
    for owner in sorted(left.keys() | right.keys()):
        for path in sorted(left.get(owner, set()) ^ right.get(owner, set())):
            said = f"{owner} owns {path}"
            grouped = re.sub(r"/[kv]:[^/]*(/[a-z]+\"\}?)?", "[]", path).replace("/", ".")
            if path in left.get(owner, ()):
                yield Difference(Aspect.OWNERS, "owner missing", grouped, said, "not so")
            else:
                yield Difference(Aspect.OWNERS, "owner extra", grouped, "not so", said)


def compare_causes(theirs: Answer, ours: Answer) -> Iterator[Difference]:
    left, right = (defaultdict[str, set[str]](set) for _ in range(2))
    for types, answer in ((left, theirs), (right, ours)):
        for cause in answer.causes:
            types[cause.get("field", "")].add(cause.get("reason", ""))
    if left.keys() != right.keys():
        missing, extra = sorted(left.keys() - right.keys()), sorted(right.keys() - left.keys())
        name = "other path" if missing and extra else "cause missing" if missing else "cause extra"
        yield Difference(Aspect.CAUSE_PATHS, name, general((missing or extra)[0]), str(theirs), str(ours))
    for path in sorted(left.keys() & right.keys()):
        if left[path].isdisjoint(right[path]):
            yield Difference(Aspect.CAUSE_TYPES, "other type", general(path), min(left[path]), min(right[path]))


def compare_warnings(theirs: Answer, ours: Answer) -> Iterator[Difference]:
    """Compare what warnings are about, which is the text before the first colon. The wording may differ."""
    left, right = ({text.partition(": ")[0]: text for text in answer.warnings} for answer in (theirs, ours))
    for about in sorted(left.keys() ^ right.keys()):
        name = "warning missing" if about in left else "warning extra"
        yield Difference(Aspect.WARNINGS, name, general(about)[:100], left.get(about, ""), right.get(about, ""))


def compare(theirs: Answer, ours: Answer, place: Place) -> tuple[list[Aspect], list[Difference]]:
    """Return the aspects that apply to two answers, and the differences. `place` is what the case has changed."""
    aspects, found = [Aspect.VERDICT], []
    if theirs.accepted != ours.accepted:
        refusal = ours if theirs.accepted else theirs
        # The field that the refusal names identifies the rule better than the field that was changed.
        path = next((cause["field"] for cause in refusal.causes if cause.get("field")), shown(place))
        name = "too strict" if theirs.accepted else "too lax"
        return aspects, [Difference(Aspect.VERDICT, name, general(path), str(theirs), str(ours))]
    aspects.append(Aspect.STATUS)
    if theirs.code != ours.code or (not ours.accepted and theirs.body.get("reason") != ours.body.get("reason")):
        name = f"{ours.code} instead of {theirs.code}"
        found.append(Difference(Aspect.STATUS, name, general(shown(place)), str(theirs), str(ours)))
    if ours.accepted:
        aspects += [Aspect.OBJECT, Aspect.GENERATION, Aspect.OWNERS, Aspect.WARNINGS]
        found += [*compare_objects(theirs.body, ours.body), *compare_warnings(theirs, ours)]
        found += compare_owners(theirs.body, ours.body)
    elif theirs.code == ours.code and (theirs.causes or ours.causes):
        aspects += [Aspect.CAUSE_PATHS, Aspect.CAUSE_TYPES]
        found += compare_causes(theirs, ours)
    return aspects, found
