"""Records of trials, made by hand, and the command of a small operator."""

from __future__ import annotations

import sys
from pathlib import Path

from controlplane.testing.operators.records import ComparedObject, ObjectName, OperatorCall, StepState, TrialRecord

EXAMPLES = Path(__file__).parents[4] / "examples" / "operator"
PAGE = EXAMPLES / "page.yaml"


def small_operator(*arguments: str) -> list[str]:
    return [sys.executable, "-IS", str(Path(__file__).with_name("small_operator.py")), *arguments]


def named(reference: str) -> ObjectName:
    kind, name = reference.split("/")
    return ObjectName(kind, "default", name)


def state(objects: dict[str, dict[str, str]], *, again: tuple[str, ...] = ()) -> StepState:
    """A state in which each object was created once. Those in ``again`` were also deleted and created again."""
    compared = [ComparedObject(named(reference), fields, True) for reference, fields in objects.items()]
    created, deleted = [named(one) for one in (*objects, *again)], [named(one) for one in again]
    return StepState(compared, created, deleted, [1] * len(created), [1] * len(deleted))


def call(verb: str, reference: str, step: int = 1, **fields: object) -> OperatorCall:
    kind, _, name = reference.partition("/")
    made = OperatorCall(0.0, step, verb, "", f"{kind.lower()}s", kind, "default", name, 200)
    return made._replace(**{"changed": made.is_write} | fields)


def run(*states: StepState, **fields: object) -> TrialRecord:
    """A run with these states after its steps."""
    return TrialRecord(states=[state({}), *states], **fields)
