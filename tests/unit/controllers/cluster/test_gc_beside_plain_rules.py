"""Compares the garbage collector with a plain model of Kubernetes' rules, on random owners and dependents.

The collector's workers run concurrently, so one deletion may have several outcomes. The model therefore defines steps
from one state to the next. The collector must stop in a state that the model can reach, and from which it has no
further step.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import reduce
from itertools import combinations

from hypothesis import example, given, settings
from hypothesis import strategies as st

from controlplane.client.interface import ConflictError, NotFoundError
from controlplane.controllers.cluster.gc import GarbageCollector
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from tests.fakes.world import World, world

FOREGROUND, ORPHAN, HOLD = "foregroundDeletion", "orphan", "example.com/hold"
POLICIES = {"Foreground": {FOREGROUND}, "Orphan": {ORPHAN}, "Background": set()}
#: Owners that are not objects of the test: one that does not exist, and one of a kind that the API does not know.
MISSING, FOREIGN = -1, -2


@dataclass(frozen=True)
class Object:
    """The fields of an object that the rules use."""

    owners: frozenset[tuple[int, bool]]  # the owner's number, and whether the reference blocks the owner's deletion
    finalizers: frozenset[str] = frozenset()
    deleted: bool = False

    @property
    def waits(self) -> bool:
        return self.deleted and FOREGROUND in self.finalizers


State = tuple[Object | None, ...]


def put(state: State, number: int, changed: Object) -> State:
    """Store a changed object, or remove it if it is deleted and has no finalizer left."""
    new = None if changed.deleted and not changed.finalizers else changed
    return *state[:number], new, *state[number + 1 :]


def delete(state: State, number: int, policy: str) -> State:
    found = state[number]
    if found is None or found.deleted:
        return state
    return put(state, number, replace(found, deleted=True, finalizers=found.finalizers | POLICIES[policy]))


def release(state: State, number: int) -> State:
    found = state[number]
    return state if found is None else put(state, number, replace(found, finalizers=found.finalizers - {HOLD}))


def unblock(state: State, number: int) -> State:
    found = state[number]
    if found is None:
        return state
    return put(state, number, replace(found, owners=frozenset((owner, False) for owner, _ in found.owners)))


def disown(state: State, number: int, owners: Iterable[int]) -> State:
    found = state[number]
    assert found is not None
    return put(state, number, replace(found, owners=frozenset(one for one in found.owners if one[0] not in owners)))


def waits_for(state: State, number: int, other: int) -> bool:
    """Whether the object cannot be removed before the other one, directly or through other waiting objects."""
    seen, unseen = {number}, [number]
    while unseen:
        owner = unseen.pop()
        found = state[owner]
        if found is None or not found.waits:
            continue
        for dependent, one in enumerate(state):
            if one is not None and (owner, True) in one.owners:
                if dependent == other:
                    return True
                if dependent not in seen:
                    seen.add(dependent)
                    unseen.append(dependent)
    return False


def in_circle(state: State, number: int) -> bool:
    """Whether the object is part of a cycle of objects that wait for each other."""
    return any(other != number and waits_for(state, other, number) for other in blockers(state, number))


def blockers(state: State, number: int) -> list[int]:
    return [other for other, one in enumerate(state) if one is not None and (number, True) in one.owners]


def steps(state: State) -> Iterator[State]:
    """Every step that the collector may take next."""
    # Several workers may find the same cycle at the same time.
    circles = [number for number, one in enumerate(state) if one is not None and one.waits and in_circle(state, number)]
    for count in range(1, len(circles) + 1):
        yield from (reduce(unblock, some, state) for some in combinations(circles, count))
    for number, one in enumerate(state):
        if one is None:
            continue
        dependents = [i for i, other in enumerate(state) if other and any(o == number for o, _ in other.owners)]
        if one.deleted and ORPHAN in one.finalizers:
            yield from (disown(state, dependent, {number}) for dependent in dependents)
            if not dependents:
                yield put(state, number, replace(one, finalizers=one.finalizers - {ORPHAN}))
        elif one.waits:
            if not blockers(state, number):
                yield put(state, number, replace(one, finalizers=one.finalizers - {FOREGROUND}))
        elif one.owners and not one.deleted:
            owners = {owner for owner, _ in one.owners}
            gone = {owner for owner in owners if owner == MISSING or (owner >= 0 and state[owner] is None)}
            waiting = {owner for owner in owners - gone if owner >= 0 and (found := state[owner]) and found.waits}
            if owners - gone - waiting:
                if gone or waiting:
                    yield disown(state, number, gone | waiting)
            else:
                yield delete(state, number, "Foreground" if waiting and dependents else "Background")


def reachable(states: set[State]) -> set[State]:
    """These states and all states that can follow."""
    seen, unseen = set(states), list(states)
    while unseen:
        for state in steps(unseen.pop()):
            if state not in seen:
                seen.add(state)
                unseen.append(state)
    return seen


def at_rest(states: set[State]) -> set[State]:
    return {state for state in reachable(states) if not any(True for _ in steps(state))}


# -- the collector on the same objects --------------------------------------------------------------------------------


def store(w: World, state: State) -> None:
    for number, one in enumerate(state):
        assert one is not None
        made = ConfigMap(metadata=ObjectMeta(name=str(number), namespace="default", uid=f"uid-{number}"))
        made.metadata.finalizers.extend(one.finalizers)
        for owner, blocks in sorted(one.owners):
            kind = "Foreign" if owner == FOREIGN else "ConfigMap"
            made.metadata.ownerReferences.add(
                apiVersion="v1", kind=kind, name=str(owner), uid=f"uid-{owner}", blockOwnerDeletion=blocks
            )
        w.api.put(made)


def stored(w: World, count: int) -> State:
    found = {int(one.metadata.name): one.metadata for one in w.api.all(ConfigMap)}
    return tuple(
        Object(
            frozenset((int(ref.name), ref.blockOwnerDeletion) for ref in found[i].ownerReferences),
            frozenset(found[i].finalizers),
            found[i].HasField("deletionTimestamp"),
        )
        if i in found
        else None
        for i in range(count)
    )


def done(state: State, number: int, what: str) -> State:
    """The state after a user's action on an object."""
    if what in POLICIES:
        return delete(state, number, what)
    return unblock(state, number) if what == "unblock" else release(state, number)


async def act(w: World, number: int, what: str) -> None:
    while (found := w.api.peek(ConfigMap, str(number), "default")) is not None:
        try:
            if what in POLICIES:
                if not found.metadata.HasField("deletionTimestamp"):
                    await w.api.delete(ConfigMap, str(number), namespace="default", propagation_policy=what)
                return
            if what == "unblock":
                for ref in found.metadata.ownerReferences:
                    ref.blockOwnerDeletion = False
            elif HOLD in found.metadata.finalizers:
                found.metadata.finalizers.remove(HOLD)
            await w.api.update(found)
            return
        except ConflictError, NotFoundError:
            continue  # the collector changed the object first


@st.composite
def graphs(draw: st.DrawFn) -> State:
    count = draw(st.integers(1, 4))
    owners = st.dictionaries(st.integers(FOREIGN, count - 1), st.booleans(), max_size=3)
    held = st.sampled_from([frozenset[str](), frozenset[str](), frozenset({HOLD})])
    return tuple(Object(frozenset(draw(owners).items()), draw(held)) for _ in range(count))


ACTIONS = st.lists(
    st.tuples(st.integers(0, 3), st.sampled_from([*POLICIES, "release", "unblock"]), st.booleans()),
    min_size=1,
    max_size=4,
)


def ring(count: int) -> State:
    """A cycle: each object owns the next one, and the last one owns the first."""
    return tuple(Object(frozenset({((i - 1) % count, True)})) for i in range(count))


CHAIN: State = (
    Object(frozenset()),
    Object(frozenset({(0, True)})),
    Object(frozenset({(1, True)}), frozenset({HOLD})),
)


@settings(max_examples=100)
@given(graphs(), ACTIONS)
@example(CHAIN, [(0, "Foreground", True), (2, "release", True)])
@example(CHAIN, [(0, "Foreground", True), (2, "unblock", True)])
@example(ring(1), [(0, "Foreground", True), (0, "unblock", True)])
@example(ring(3), [(0, "Foreground", True)])
@example(ring(3), [(i, "Foreground", False) for i in range(3)])
async def test_objects_end_as_kubernetes_rules_have_it(start: State, actions: list[tuple[int, str, bool]]) -> None:
    async with world([GarbageCollector], nodes=0) as w:
        await w.lead()
        store(w, start)
        expected = {start}
        for number, what, rests in actions:
            if rests:  # let the collector finish before the next action
                await w.settle()
                await w.pass_time(0.5)
                assert stored(w, len(start)) in at_rest(expected)
                expected = {stored(w, len(start))}
            if number < len(start):
                await act(w, number, what)
                expected = {done(state, number, what) for state in reachable(expected)}
        await w.settle()
        await w.pass_time(0.5)
        assert stored(w, len(start)) in at_rest(expected)
