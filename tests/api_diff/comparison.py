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
from tests.api_diff.values import ABSENT, FREE_MAPS, Object, Place, brief, changed, general, shown, walk


class Aspect(StrEnum):
    """What is compared. Each aspect gets an agreement figure. The most harmful come first."""

    VERDICT = "verdict"  # accepted or refused
    OBJECT = "object"  # both accepted: the defaulted object
    GENERATION = "generation"  # both accepted: metadata.generation
    OWNERS = "managedFields"  # both accepted
    STATUS = "code and reason"  # the HTTP status, and the reason of a refusal
    CAUSE_PATHS = "cause paths"  # both refused with the same code: the fields that are named
    CAUSE_TYPES = "cause types"  # both name a field: FieldValueRequired, FieldValueInvalid, ...
    DETAILS = "details"  # both refused with the same code: the name, group and kind in the Status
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
    r"metadata\.(uid|creationTimestamp|deletionTimestamp)|details\.uid|.*controller-uid"
    r"|spec\.(clusterIP|clusterIPs\[\]|healthCheckNodePort|ports\[\]\.nodePort|boundObjectRef\.uid)"
    r"|spec\.(taint|devices\[\]\.taints\[\])\.timeAdded"
    r"|status\.(lastPhaseTransitionTime|conditions\[\]\.last\w+Time|token|expirationTimestamp|disruptedPods\..*)"
)
#: Paths that are not compared as a part of the object.
SKIPPED: Final = re.compile(r"metadata\.(resourceVersion|managedFields|generation)")
#: The fields that describe the test's user, who is not the same on both servers.
_PERSONAL: Final = {
    "CertificateSigningRequest": r"spec\.(username|uid|groups|extra)",
    "SelfSubjectReview": r"status\.userInfo\.(uid|groups|extra)",
    "SelfSubjectRulesReview": r"status\.(resourceRules|nonResourceRules)",
}
#: Explanations in the answer to a review.
_WORDING: Final = re.compile(r"status\.(error|evaluationError|reason)")
#: Both servers leave out further warnings when those of an answer have reached this length together.
_WARNINGS_CHARS_MAX: Final = 4_096
#: Kubernetes adds these words to its warning about repeated owners if the request is a patch.
_AFTER_ADMISSION: Final = " after mutating admission happens"
#: Kubernetes validates a volume for each claim template of a StatefulSet, and takes their order from a Go map.
#: Such a volume has only these two fields.
_PLACE_OF_CLAIM: Final = re.compile(
    r"(?<=^spec\.template\.spec\.volumes\[)\d+(?=\]\.(name|persistentVolumeClaim\.claimName)$)"
)


def _path(place: Place) -> str:
    """Name a place in an object. The items of a list have the same paths as single objects."""
    return general(shown(place)).removeprefix("items[].")


def unequal(left: Any, right: Any, place: Place = ()) -> Iterator[tuple[Place, Any, Any]]:
    """Yield the outermost places at which two objects differ, with both values."""
    if left == right:
        return
    path = _path(place)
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
    """Remove the random parts of generated names, and the random order of a deleted namespace's finalizers."""
    if obj.get("kind") == "Namespace" and {"deletionTimestamp", "finalizers"} <= obj["metadata"].keys():
        # Kubernetes collects them in a Go map when a deletion changes them.
        obj = changed(obj, ("metadata", "finalizers"), sorted(obj["metadata"]["finalizers"]))
    original = json.dumps(obj)
    text = re.sub(r"kube-api-access-\w{5}", "kube-api-access", original)
    meta = obj.get("metadata") or {}
    if (prefix := meta.get("generateName")) and meta.get("name", "")[:-5] == prefix[:58]:
        text = text.replace(meta["name"], prefix)
    elif obj.get("kind") == "LimitRange" and re.fullmatch(r"[0-9a-f-]{36}", meta.get("name", "")):
        text = text.replace(meta["name"], "random")  # only this kind gets a name if it has none
    return obj if text == original else dict(json.loads(text))


def compare_objects(theirs: Object, ours: Object) -> Iterator[Difference]:
    kind = theirs.get("kind", "")
    if kind != ours.get("kind", ""):  # all other fields would differ too
        yield Difference(Aspect.OBJECT, "other kind", "kind", brief(kind), brief(ours.get("kind", ABSENT)))
        return
    personal = _PERSONAL.get(kind.removesuffix("List"))
    for place, left, right in unequal(theirs, ours):
        path = _path(place)
        is_reworded = kind.endswith("Review") and _WORDING.fullmatch(path) and ABSENT not in (left, right)
        if is_reworded or (personal and re.match(personal, path)):
            continue
        # An absent field and an empty one mean the same to most typed clients, but not to JSON patches or CEL.
        # Keys of labels and selectors count even without a value.
        is_key = len(place) > 1 and place[-2] in (*FREE_MAPS, "selector")
        is_form = not is_key and all(value is ABSENT or not value for value in (left, right))
        name = "empty or absent" if is_form else "other value"
        yield Difference(Aspect.OBJECT, name, path, brief(left), brief(right))
    left, right = (obj.get("metadata", {}).get("generation", ABSENT) for obj in (theirs, ours))
    if left != right:
        yield Difference(Aspect.GENERATION, "generation", "metadata.generation", brief(left), brief(right))


def _entries(obj: Object) -> list[Object]:
    return [{**entry, "time": None} for entry in obj.get("metadata", {}).get("managedFields") or []]


def owned(obj: Object) -> dict[str, set[str]]:
    """The paths in managedFields, for each manager, operation, subresource and version."""
    found = {}
    for entry in _entries(obj):
        owner = "/".join(
            filter(None, (entry.get(part) for part in ("manager", "operation", "subresource", "apiVersion")))
        )
        leaves = (place for place, inner in walk(entry.get("fieldsV1", {})) if place and not inner)
        found[owner] = {"/".join(str(step).removeprefix("f:") for step in place) for place in leaves}
    return found


def compare_owners(theirs: Object, ours: Object) -> Iterator[Difference]:
    if _entries(theirs) == _entries(ours):
        return
    left, right = owned(theirs), owned(ours)
    if not left or not right:
        yield Difference(
            Aspect.OWNERS,
            "owners not recorded" if left else "owners recorded",
            "",
            brief(sorted(left)),
            brief(sorted(right)),
        )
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
            path = cause.get("field", "")
            if answer.body["details"].get("kind") == "StatefulSet":
                path = _PLACE_OF_CLAIM.sub("", path)
            types[path].add(cause.get("reason", ""))
    if left.keys() != right.keys():
        missing, extra = sorted(left.keys() - right.keys()), sorted(right.keys() - left.keys())
        name = "other path" if missing and extra else "cause missing" if missing else "cause extra"
        yield Difference(Aspect.CAUSE_PATHS, name, general((missing or extra)[0]), str(theirs), str(ours))
    for path in sorted(left.keys() & right.keys()):
        if left[path] != right[path]:
            types = (", ".join(sorted(one[path])) for one in (left, right))
            yield Difference(Aspect.CAUSE_TYPES, "other type", general(path), *types)


def compare_details(theirs: Answer, ours: Answer) -> Iterator[Difference]:
    for part in ("name", "group", "kind", "retryAfterSeconds"):
        left, right = ((answer.body.get("details") or {}).get(part, ABSENT) for answer in (theirs, ours))
        is_generated = part == "name" and ABSENT not in (left, right) and left[:-5] == right[:-5] != ""
        if left != right and not is_generated:
            texts = (f"{brief(value)} in {answer}" for value, answer in ((left, theirs), (right, ours)))
            yield Difference(Aspect.DETAILS, f"other details of {ours.code}", part, *texts)


def compare_warnings(theirs: Answer, ours: Answer) -> Iterator[Difference]:
    """Compare what warnings are about: the text before the first colon or semicolon. The wording may differ."""
    left, right = (
        {re.split("[:;] ", text)[0].replace(_AFTER_ADMISSION, ""): text for text in answer.warnings}
        for answer in (theirs, ours)
    )
    for about in sorted(left.keys() ^ right.keys()):
        name, lacking = ("warning missing", ours) if about in left else ("warning extra", theirs)
        if sum(map(len, lacking.warnings)) >= _WARNINGS_CHARS_MAX:
            name = "warning beyond the limit"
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
    if theirs.protobuf and not ours.protobuf:
        found.append(Difference(Aspect.STATUS, "JSON instead of protobuf", "", str(theirs), str(ours)))
    elif ours.accepted:
        aspects += [Aspect.OBJECT, Aspect.GENERATION, Aspect.OWNERS, Aspect.WARNINGS]
        left, right = without_chance(theirs.body), without_chance(ours.body)
        found += [*compare_objects(left, right), *compare_owners(left, right), *compare_warnings(theirs, ours)]
    elif theirs.code == ours.code:
        aspects.append(Aspect.DETAILS)
        found += compare_details(theirs, ours)
        if theirs.causes or ours.causes:
            aspects += [Aspect.CAUSE_PATHS, Aspect.CAUSE_TYPES]
            found += compare_causes(theirs, ours)
    return aspects, found
