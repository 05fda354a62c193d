"""Plays a history on the kubelet and on agents, step by step, and finds the facts in which they differ.

A step ends when all nodes agree and are quiet, or when none has changed for a long time. A play goes on after an
unexplained difference, without the facts that have differed. So one fault of an agent does not hide the next.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from pathlib import Path

from tests.controller_diff.comparison import Difference, shortest_of
from tests.kubelet_diff.cluster import NODES
from tests.kubelet_diff.histories import START
from tests.kubelet_diff.pods import SHORT_GRACE_S, spec_of
from tests.kubelet_diff.states import SEEN
from tests.upstream.kubelets import KUBELET

_POLL_S, _QUIET_S, _PATIENCE_S, _STEP_S_MAX = 1.0, 3.0, 30.0, 300.0
#: A kubelet retries a missing volume with pauses of up to two minutes.
_MOUNT_PATIENCE_S = 150.0
#: The nodes agree before any of them has reacted, too. So these steps last until one must have done so.
_REACTION_S = {
    "start": 6,
    "end": 6,
    "image": 8,
    "probe": 9,
    "hang": 16,
    "source": 14,
    "label": 5,
    "fill": 30,
    "stop": 9,
}


class NodeDifference(Difference):
    """``before`` has the agent's runtime, and the main facts of the kubelet's pod."""

    kept_file = Path(__file__).with_name("expected.yaml")

    @property
    def symptom(self):
        keys = (line.partition("=")[0].split() for line in (*self.wanted, *self.found))
        return " ".join(sorted({f"{kind}.{name}" for kind, _, name in keys}))

    @property
    def runtime(self):
        return self.before[0]


@dataclass
class Outcome:
    """``answers`` has the kubelet's state after each step from the start on. ``kept`` names the kept differences."""

    history: list
    answers: list = field(default_factory=list)
    differences: list = field(default_factory=list)
    violations: list = field(default_factory=list)
    kept: set = field(default_factory=set)


def _lines(state, keys):
    return [f"{key}={state[key]}" for key in sorted(keys) if key in state]


class Comparison:
    """Compares the play of one agent with the kubelet's."""

    def __init__(self, runtime):
        self._runtime = runtime
        self._reported = set()
        #: A kept difference has led the pods apart.
        self.is_over = False

    def _difference(self, steps, wanted, found, keys):
        main = (key for key in wanted if key.endswith((" phase", " exists", " events", " state")))
        return NodeDifference(steps, [self._runtime, *_lines(wanted, main)], _lines(wanted, keys), _lines(found, keys))

    def _differing(self, steps, wanted, found):
        """Return the difference for each key. What different runs of a container see is not compared."""
        differences = {}
        for key in () if self.is_over else {key for key, _ in wanted.items() ^ found.items()} - self._reported:
            kind, name, _ = key.split()
            if kind not in SEEN or wanted.get(f"Runs {name} count") == found.get(f"Runs {name} count"):
                differences[key] = self._difference(steps, wanted, found, [key])
        return differences

    def agrees(self, steps, wanted, found):
        return all(one.explanations(lasting=False) for one in self._differing(steps, wanted, found).values())

    def conclude(self, steps, wanted, found, outcome):
        unexplained = set()
        for key, one in self._differing(steps, wanted, found).items():
            if not (names := one.explanations(lasting=False)):
                names = one.explanations()
                self.is_over |= bool(names)
                unexplained.add(key)
            outcome.kept.update(names)
        if unexplained and not self.is_over:
            self._reported |= unexplained
            outcome.differences.append(self._difference(steps, wanted, found, unexplained))


def _reaction_s(steps):
    verb = next(iter(steps[-1]))
    has_short_grace = spec_of(steps).get("terminationGracePeriodSeconds") == SHORT_GRACE_S
    may_need_grace = has_short_grace and (verb == "stop" or any("hang" in step for step in steps))
    return _REACTION_S.get(verb, 0) + may_need_grace * SHORT_GRACE_S


def _quiet_s(states):
    """On a busy host, a start may be under way although nothing shows it."""
    return _QUIET_S * (3 if any(one.get("Pod pod phase") == "Pending" for one in states.values()) else 1)


async def _settle(players, least_s, patience_s, agree):
    """Return the state of each player."""
    begun_s = changed_s = time.monotonic()
    states, agrees = None, None
    await asyncio.sleep(least_s - _QUIET_S)
    while True:
        await asyncio.sleep(_POLL_S)
        now_s, latest = time.monotonic(), {runtime: one.state() for runtime, one in players.items()}
        if latest != states:
            states, changed_s, agrees = latest, now_s, None
        elif now_s - changed_s >= _quiet_s(states) and agrees is None:
            agrees = agree(states)
        if agrees or now_s - changed_s > patience_s or now_s - begun_s > _STEP_S_MAX:
            return states
        if round((now_s - changed_s) / _POLL_S) % 4 == 1:
            for one in players.values():
                one.look()


async def play(stage, history, runtimes, answers=()):
    """Play a history on the nodes with these runtimes. Recorded ``answers`` can take the kubelet's place. With neither,
    only the rules of ``containers`` judge."""
    outcome, start = Outcome(history), history.index(START)
    comparisons = {one: Comparison(one) for one in runtimes if one != KUBELET and (answers or KUBELET in runtimes)}

    def reference(states):
        return answers[len(outcome.answers)] if answers else states.get(KUBELET)

    def agree(states):
        return all(one.agrees(steps, reference(states), states[runtime]) for runtime, one in comparisons.items())

    async with AsyncExitStack() as stack:
        players = {one: await stack.enter_async_context(stage.player(history, NODES[one])) for one in runtimes}
        for number, step in enumerate(history):
            await asyncio.gather(*(one.do(step) for one in players.values()))
            if number >= start:
                steps = history[: number + 1]
                may_mount = "source" in step and KUBELET in players and not players[KUBELET].containers.runs
                patience_s = _MOUNT_PATIENCE_S if may_mount else _PATIENCE_S
                states = await _settle(players, _reaction_s(steps), patience_s, agree)
                for runtime, one in comparisons.items():
                    one.conclude(steps, reference(states), states[runtime], outcome)
                outcome.answers.append(reference(states))
        for runtime, one in players.items():
            if runtime != KUBELET:  # it calls a new run ready for a moment, before the startup probe has passed
                outcome.violations += [f"{runtime}, pod {one.name}: {text}" for text in one.containers.violations]
    return outcome


async def shrink(play_on, found):
    """Remove parts and steps while the first field of the symptom still differs."""

    async def without(numbers):
        history = [step for number, step in enumerate(found.history) if number not in numbers]
        others = (await play_on(history, (KUBELET, found.runtime))).differences
        return next((one for one in others if found.symptom.split()[0] in one.symptom.split()), None)

    return await shortest_of(found, [n for n, step in enumerate(found.history[:-1]) if step != START], without)
