"""Sequences: several field managers write one object in turn, in all the ways that the API has."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Final

from tests.api_diff import data
from tests.api_diff.cases import Run, usual_differences
from tests.api_diff.comparison import Aspect, Difference
from tests.api_diff.results import Case
from tests.api_diff.servers import (
    APPLY_PATCH,
    JSON,
    JSON_PATCH,
    MERGE_PATCH,
    OWN_STATUS,
    STRATEGIC_PATCH,
    Answer,
    Endpoint,
)
from tests.api_diff.values import Object, brief, changed, merged, walk

MANAGERS: Final = ("alice", "bob", "operator")
STEPS: Final = 8
#: After a difference of these classes the two objects are not the same, so further steps would tell nothing.
DRIFTS: Final = ("too lax", "too strict", "other value", "owner missing", "owner extra")
#: Edits that suit every kind.
METADATA_EDITS: Final[tuple[Object, ...]] = (
    {"metadata": {"labels": {"team": "a"}}},
    {"metadata": {"labels": {"team": "b", "stage": "test"}}},
    {"metadata": {"annotations": {"example.com/note": "text"}}},
    {"metadata": {"finalizers": ["example.com/one"]}},
    {"metadata": {"finalizers": ["example.com/two"]}},
)


@dataclass(frozen=True)
class Step:
    """One write. For a PUT, `body` is merged into what the server has, as by a client that reads, edits and writes."""

    manager: str
    method: str
    media: str
    body: Any
    subresource: str = ""
    force: bool = False

    def __str__(self) -> str:
        how = self.media.removeprefix("application/").partition("+")[0] if self.method == "PATCH" else self.method
        return f"{how}{self.subresource}{' forced' if self.force else ''} by {self.manager}"

    def send(self, server: Endpoint, url: str) -> Answer:
        query = {"fieldManager": self.manager, **({"force": "true"} if self.force else {})}
        url, body = url + self.subresource, self.body
        if self.method == "POST":
            url = url.rpartition("/")[0]
        elif self.method == "PUT":
            read = server.send("GET", url)
            if not read.accepted:
                return read
            body = merged(read.body, body)
        return server.send(self.method, url, body, self.media, **query)


def first_leaf(edit: Object) -> tuple[tuple[str, ...], Any]:
    """The first value in an edit that is no mapping, and the way to it."""
    place, value = next((place, value) for place, value in walk(edit) if not isinstance(value, dict))
    return tuple(map(str, place)), value


def random_step(story: Object, base: Object, manager: str, rng: random.Random, *, first: bool) -> Step:
    """Choose a write. The first one creates the object."""
    edits = (*story["edits"], *METADATA_EDITS)
    head = {name: base[name] for name in ("apiVersion", "kind", "metadata")}
    edit = rng.choice(edits)
    place, value = first_leaf(edit)
    pointer = "".join("/" + name.replace("/", "~1") for name in place)
    whole = merged(merged(base, rng.choice(edits)), edit) if rng.random() < 0.7 else base
    if first:
        return Step(manager, "POST", JSON, whole) if rng.random() < 0.25 else Step(manager, "PATCH", APPLY_PATCH, whole)
    steps = [
        Step(manager, "PATCH", APPLY_PATCH, whole),
        Step(manager, "PATCH", APPLY_PATCH, whole, force=True),
        Step(manager, "PATCH", APPLY_PATCH, merged(head, edit), force=rng.random() < 0.5),
        Step(manager, "PUT", JSON, edit),
        Step(manager, "PATCH", MERGE_PATCH, rng.choice((edit, changed({}, place, None)))),
        Step(manager, "PATCH", STRATEGIC_PATCH, rng.choice((edit, edit, changed({}, place, None)))),
        Step(
            manager,
            "PATCH",
            JSON_PATCH,
            [{"op": rng.choice(("add", "replace", "remove")), "path": pointer, "value": value}],
        ),
    ]
    if "directives" in story:
        directives = (*story["directives"], {"metadata": {"$deleteFromPrimitiveList/finalizers": ["example.com/one"]}})
        steps.append(Step(manager, "PATCH", STRATEGIC_PATCH, rng.choice(directives)))
    if story.get("scale"):
        scale = {"spec": {"replicas": rng.randrange(4)}}
        applied = {"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": base["metadata"], **scale}
        ways = (("PUT", JSON, scale), ("PATCH", MERGE_PATCH, scale), ("PATCH", APPLY_PATCH, applied))
        method, media, body = rng.choice(ways)
        steps.append(Step("autoscaler", method, media, body, "/scale"))
    if "statuses" in story:
        status = {"status": rng.choice(story["statuses"])}
        ways = (("PUT", JSON, status), ("PATCH", MERGE_PATCH, status), ("PATCH", APPLY_PATCH, {**head, **status}))
        method, media, body = rng.choice(ways)
        steps.append(Step(manager, method, media, body, "/status"))
    return rng.choice(steps)


def random_sequences(run: Run, steps_max: int, managers: Sequence[str]) -> Iterator[tuple[Object, list[Step]]]:
    """Yield objects of the stories, each with the steps that write it."""
    rng = random.Random(run.seed)
    stories = [story for story in data.documents("stories.yaml") if run.wants(story["base"]["kind"], "")]
    for number in range(steps_max // STEPS if stories else 0):
        story = stories[number % len(stories)]
        base = {**story["base"], "metadata": {"name": f"sequence-{number}"}}
        yield base, [random_step(story, base, rng.choice(managers), rng, first=index == 0) for index in range(STEPS)]


def run_sequences(run: Run) -> None:
    for base, steps in random_sequences(run, run.cases, MANAGERS):
        play(run, "sequence after create" if steps[0].method == "POST" else "sequence after apply", base, steps)


def play(run: Run, mode: str, base: Object, steps: Sequence[Step]) -> None:
    """Send the steps to both servers, and remove the object. A sequence ends when the servers have drifted apart."""
    pair, url = run.pair, run.pair.url(base)
    seen: list[Difference] = []
    try:
        for index, step in enumerate(steps):
            answers = (step.send(pair.servers[0], url), step.send(pair.servers[1], url))
            done = steps[: index + 1]
            said = f"{'; '.join(map(str, done))}: {brief(step.body, 300)}"
            case = Case(mode, base["kind"], said, (str(step).partition(" ")[0],), tuple(map(asdict, done)))
            found = run.results.add(case, answers, seen)
            seen += (one for one in found if one.aspect in (Aspect.OBJECT, Aspect.GENERATION, Aspect.OWNERS))
            if index == 0:  # differences in defaults are no drift
                has_drifted = not all(answer.accepted for answer in answers)
            else:
                has_drifted = any(one.name in DRIFTS for one in found)
            if has_drifted:
                break
            if index == 0 and base["kind"] in OWN_STATUS:
                seen += usual_differences(pair.with_own_status(base))
    finally:
        for server in pair.servers:
            server.remove(url)
