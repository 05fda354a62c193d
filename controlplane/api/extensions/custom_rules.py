"""Pure functions for the validation rules of custom kinds (``x-kubernetes-validations``).

A rule is a CEL expression (``api.cel.program``) about ``self``, the value at the place of the rule in the schema.

A rule that uses ``oldSelf`` is evaluated only for updates, and only if the old value can be found. Values are matched
by field names, by keys of maps, and by the keys of lists of type ``map``.

If a rule without ``oldSelf`` fails for a value that the update does not change, this causes only a warning.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Final

from controlplane.api.cel.cost import estimated_cost, occurrences_max
from controlplane.api.cel.program import (
    STEPS_MAX,
    CelError,
    EvaluationError,
    Program,
    TooManyStepsError,
    compile_expression,
)
from controlplane.api.cel.schemas import Convert, Node, conversion_of, type_of
from controlplane.api.cel.types import (
    BOOL,
    STRING,
    ListMap,
    Optional,
    Type,
)
from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.kube.encoding.jsonpb import FAULTS_MAX
from controlplane.kube.encoding.structural import WHOLE
from controlplane.kube.errors import FieldCause
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.regex import Steps

__all__ = ["Rules", "judge_default", "judge_expressions", "judge_words", "rules_of"]

#: Budget for compiling all rules of a schema. It is the same as the budget for checking a new definition. Earlier
#: releases did not check rules, so a stored definition can exceed it.
READ_STEPS_MAX: Final = 400_000
#: Maximum size of a message from ``messageExpression``, in bytes.
_MESSAGE_BYTES_MAX: Final = 5 * 1024

# -- rules ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Rule:
    """A compiled rule. ``said`` is the rule in the schema, and ``at`` is the path of the field that its errors name."""

    said: Node
    program: Program | CelError
    message: Program | None
    at: str

    @property
    def is_transition(self) -> bool:
        return isinstance(self.program, Program) and "oldSelf" in self.program.uses

    @property
    def shown(self) -> str:
        """The text for the rule in error messages."""
        return str(self.said.get("message") or self.said["rule"]).strip()


@dataclass(slots=True)
class Rules:
    """The rules of a schema and of the schemas in it."""

    kind: str = ""
    own: list[_Rule] = field(default_factory=list)
    fields: dict[str, Rules] = field(default_factory=dict)
    others: Rules | None = None
    items: Rules | None = None
    convert: Convert | None = None

    def __bool__(self) -> bool:
        return bool(self.own or self.fields or self.others or self.items)

    def check(self, new: Any, old: Any = None, path: str = "", steps: Steps | None = None) -> FieldErrors:
        """Apply the rules to an object that is valid for its schema.

        Return errors and warnings. ``old`` is the old object, and ``path`` is the path of both.
        """
        asked = _Asked(steps or Steps(STEPS_MAX))
        convert = self.convert or (lambda value: value)
        try:
            new, old = convert(new), None if old is None else convert(old)
            self._ask(asked, new, old, _Change(new, old), path)
        # a string that the schema accepts as a timestamp or duration is invalid in CEL
        except EvaluationError as error:
            asked.fault(path, self.kind, f"its rules can't be checked: {error}")
        except _OutOfStepsError:
            pass  # the error was added where the budget was exceeded
        return asked.faults

    def _ask(self, asked: _Asked, new: Any, old: Any, nearest: _Change, path: str) -> None:
        """Apply the rules to a value and everything in it.

        ``nearest`` is the change of the innermost enclosing value whose old value is known. This can be the value
        itself.
        """
        if new is None or len(asked.faults.causes) >= FAULTS_MAX:
            return
        if old is not None:
            nearest = _Change(new, old)
        for rule in self.own:
            self._ask_one(asked, rule, new, old, nearest, path)
        if isinstance(new, list) and self.items is not None:
            former = {old.key_of(item): item for item in old} if isinstance(old, ListMap) else {}
            for at, item in enumerate(new):
                before = former.get(new.key_of(item)) if former and isinstance(new, ListMap) else None
                self.items._ask(asked, item, before, nearest, f"{path}[{at}]")
        elif isinstance(new, dict):
            was = old if isinstance(old, dict) else {}
            for key, value in new.items():
                if key in self.fields:
                    self.fields[key]._ask(asked, value, was.get(key), nearest, f"{path}.{key}" if path else key)
                elif self.others is not None:
                    self.others._ask(asked, value, was.get(key), nearest, f"{path}[{key}]")

    def _ask_one(self, asked: _Asked, rule: _Rule, new: Any, old: Any, nearest: _Change, path: str) -> None:
        # kube-apiserver accepted the definition, because it supports more functions
        if isinstance(rule.program, CelError):
            asked.fault(path, self.kind, f"rule compile error: compilation failed: {rule.program}")
            return
        variables = {"self": new, "oldSelf": old}
        if rule.said.get("optionalOldSelf"):
            variables["oldSelf"] = Optional(old is not None, old)
        elif rule.is_transition and old is None:
            return
        try:
            if rule.program.evaluate(variables, asked.steps) is True:
                return
        except EvaluationError as error:
            said = f"{error} evaluating rule: {rule.shown}"
            if str(error).startswith("no such overload"):
                hint = "call arguments did not match a supported operator, function or macro signature for rule"
                said = f"'{error}': {hint}: {rule.shown}"
            asked.fault(path, self.kind, said)
            return
        except TooManyStepsError as error:
            hint = "no further validation rules will be run due to call cost exceeds limit for rule"
            asked.fault(path, self.kind, f"'operation cancelled: actual cost limit exceeded': {hint}: {rule.shown}")
            raise _OutOfStepsError from error
        message = _message(rule, variables, asked.steps)
        at = f"{path}.{rule.at}".strip(".")
        reason = rule.said.get("reason") or "FieldValueInvalid"
        if not rule.is_transition and nearest.is_none:
            asked.faults.warnings.append(f"{at or WHOLE}: {_detail(reason, self.kind, message)}")
        else:
            asked.fault(at, self.kind, message, reason)


class _Change:
    """The change of a value in an update."""

    def __init__(self, new: Any, old: Any) -> None:
        self._new = new
        self._old = old

    @cached_property
    def is_none(self) -> bool:
        """Whether the value is unchanged. The result is cached for all failed rules within the value."""
        return self._old is not None and bool(self._new == self._old)


class _OutOfStepsError(Exception):
    """The budget for the rules of an object is exceeded. No more rules are evaluated."""


@dataclass(slots=True)
class _Asked:
    """The budget, errors and warnings of one object."""

    steps: Steps
    faults: FieldErrors = field(default_factory=FieldErrors)

    def fault(self, path: str, kind: str, message: str, reason: str = "FieldValueInvalid") -> None:
        self.faults.causes.append(FieldCause(path or WHOLE, _detail(reason, kind, message), reason))


def _detail(reason: str, kind: str, message: str) -> str:
    """Format an error as Kubernetes does. An error about a duplicate contains the kind instead of the message."""
    match reason:
        case "FieldValueForbidden":
            return f"Forbidden: {message}"
        case "FieldValueRequired":
            return f"Required value: {message}"
        case "FieldValueDuplicate":
            return f'Duplicate value: "{kind}"'
    return f'Invalid value: "{kind}": {message}' if kind else f'Invalid value: "": {message}'


def _message(rule: _Rule, variables: Mapping[str, Any], steps: Steps) -> str:
    """Return the message for a failed rule.

    This is the result of ``messageExpression``, else ``message``, else the rule itself.
    """
    if rule.message is not None:
        try:
            made = rule.message.evaluate(variables, steps)
        except EvaluationError:
            made = ""
        except TooManyStepsError:
            steps.left = 0
            made = ""
        text = made.strip() if isinstance(made, str) else ""
        if text and "\n" not in text and len(text.encode()) <= _MESSAGE_BYTES_MAX:
            return text
    return str(rule.said["message"]).strip() if rule.said.get("message") else f"failed rule: {rule.shown}"


# -- compilation ----------------------------------------------------------------------------------------------------


def rules_of(schema: Node) -> Rules:
    """Compile the rules in the schema of a custom kind."""
    found = _rules_of(schema, Steps(READ_STEPS_MAX), is_object=True)
    let_others_run()
    found.convert = conversion_of(schema, is_object=True)
    return found


def _rules_of(node: Node, steps: Steps, *, is_object: bool = False) -> Rules:
    found = Rules(node.get("type") or "")
    own = node.get("x-kubernetes-validations") or ()
    seen = type_of(node, is_object=is_object) if own else None
    found.own = [_rule_of(rule, seen, node, steps) for rule in own if seen is not None]
    for name, inner in (node.get("properties") or {}).items():
        let_others_run()
        if below := _rules_of(inner, steps):
            found.fields[name] = below
    found.others, found.items = (
        (_rules_of(inner, steps) or None) if isinstance(inner := node.get(word), Mapping) else None
        for word in ("additionalProperties", "items")
    )
    return found


def _rule_of(said: Node, seen: Type, node: Node, steps: Steps) -> _Rule:
    variables = _variables(said, seen)
    try:
        at = _read_path(said.get("fieldPath") or "", node)
    except ValueError:  # an older release stored the path without validation
        at = ""
    try:
        program: Program | CelError = compile_expression(said["rule"], variables, BOOL, steps)
        text = said.get("messageExpression")
        return _Rule(said, program, compile_expression(text, variables, STRING, steps) if text else None, at)
    except CelError as error:
        return _Rule(said, error, None, at)


def _variables(said: Node, seen: Type) -> dict[str, Type]:
    return {"self": seen, "oldSelf": Type("optional_type", (seen,)) if said.get("optionalOldSelf") else seen}


_PATH_STEP: Final = re.compile(r"""\.(?P<name>[^.\[\]]+)|\['(?P<quoted>(?:[^'\\]|\\.)*)'\]""")


def _read_path(text: str, node: Node) -> str:
    """Convert a path such as ``.a.b['c']`` to the format of error messages, ``a.b[c]``.

    Raises:
        ValueError: the path is invalid, or the schema has no such field.
    """
    found, at = "", 0
    while at < len(text):
        step, properties = _PATH_STEP.match(text, at), node.get("properties")
        if step is None:
            raise ValueError(text)
        name = step["name"] or re.sub(r"\\(.)", r"\1", step["quoted"])
        below = properties.get(name) if properties else node.get("additionalProperties")
        if not isinstance(below, Mapping):
            raise ValueError(text)
        found += f".{name}" if properties else f"[{name}]"
        node, at = below, step.end()
    return found.removeprefix(".")


# -- validation of definitions --------------------------------------------------------------------------------------

_REASONS: Final = ("FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired")
_LINE_BREAK: Final = re.compile("[\n\r]")


def judge_words(node: Node, path: str, faults: FieldErrors) -> None:
    """Validate the rules at one place of a schema, except for their expressions."""
    for number, rule in enumerate(node["x-kubernetes-validations"]):
        _judge_words(rule, node, f"{path}.x-kubernetes-validations[{number}]", faults)


def judge_expressions(
    node: Node, path: str, faults: FieldErrors, steps: Steps, *, is_object: bool, uncorrelated: str, times: int | None
) -> dict[str, int]:
    """Validate the expressions of the rules at one place of a schema. Return their estimated costs by their paths.

    Args:
        steps: the budget for compilation.
        is_object: whether the values at this place are objects with a name and a kind.
        uncorrelated: path of the enclosing list whose items cannot be matched with their old values; empty if there is
            none.
        times: how many values an object can have at this place; None if the schema sets no limit.
    """
    at, seen = f"{path}.x-kubernetes-validations", type_of(node, is_object=is_object)
    if seen is None:
        why = "Internal error: rules need a schema that declares the type of the value"
        faults.causes.append(FieldCause(at, why, "InternalError"))
        return {}
    costs, times = {}, occurrences_max(node, steps) if times is None else times
    for number, rule in enumerate(node["x-kubernetes-validations"]):
        for word in _judge_expressions(rule, seen, f"{at}[{number}]", faults, uncorrelated, steps):
            costs[f"{at}[{number}].{word}"] = estimated_cost(rule[word], node, steps) * (times if word == "rule" else 1)
    return costs


def judge_default(node: Node, path: str, steps: Steps) -> FieldErrors:
    """Apply the rules of a schema to its default: once as in an update that keeps it, and once as in a new object."""
    rules = _rules_of(node, steps)
    rules.convert = conversion_of(node)
    found = rules.check(node["default"], node["default"], path, steps)
    return found if found.causes else rules.check(node["default"], None, path, steps)


def _judge_words(rule: Node, node: Node, at: str, faults: FieldErrors) -> None:
    text, message, path = rule["rule"].strip(), rule.get("message") or "", rule.get("fieldPath") or ""
    if not text:
        faults.required(f"{at}.rule", "rule is not specified")
    elif message and not message.strip():
        faults.invalid(f"{at}.message", _Shown(json.dumps(message)), "must be non-empty if specified")
    elif _LINE_BREAK.search(message.strip()):
        faults.invalid(f"{at}.message", _Shown(json.dumps(message)), "must not contain line breaks")
    elif _LINE_BREAK.search(text) and not message:
        faults.required(f"{at}.message", "message must be specified if rule contains line breaks")
    if rule.get("messageExpression") and not rule["messageExpression"].strip():
        faults.required(f"{at}.messageExpression", "messageExpression must be non-empty if specified")
    if rule.get("reason") is not None:
        faults.one_of(f"{at}.reason", rule["reason"], _REASONS)
    if path and not path.strip():
        faults.invalid(f"{at}.fieldPath", _Shown(json.dumps(path)), "must be non-empty if specified")
    if _LINE_BREAK.search(path):
        faults.invalid(f"{at}.fieldPath", _Shown(json.dumps(path)), "must not contain line breaks")
    try:
        _read_path(path, node)
    except ValueError:
        faults.invalid(f"{at}.fieldPath", _Shown(json.dumps(path)), "must be a valid path")


def _judge_expressions(
    rule: Node, seen: Type, at: str, faults: FieldErrors, uncorrelated: str, steps: Steps
) -> list[str]:
    """Return the names of the fields whose expressions could be compiled."""
    variables, shown = _variables(rule, seen), _dumped(rule)
    before = len(faults.causes)
    uses: frozenset[str] = frozenset()
    try:
        program = compile_expression(rule["rule"], variables, steps=steps)
        if program.type == BOOL:
            uses = program.uses
        else:
            faults.invalid(f"{at}.rule", shown, "cel expression must evaluate to a bool")
    except CelError as error:
        faults.invalid(f"{at}.rule", shown, f"compilation failed: {error}")
    is_valid = len(faults.causes) == before
    if rule.get("optionalOldSelf") is not None and "oldSelf" not in uses:
        hint = "may not be set if oldSelf is not used in rule"
        faults.invalid(f"{at}.optionalOldSelf", _Shown(json.dumps(rule["optionalOldSelf"])), hint)
    if uncorrelated and "oldSelf" in uses:
        hint = f"oldSelf cannot be used on the uncorrelatable portion of the schema within {uncorrelated}"
        faults.invalid(f"{at}.rule", rule["rule"], hint)
    if not is_valid or not rule.get("messageExpression"):
        return ["rule"] if is_valid else []
    try:
        message = compile_expression(rule["messageExpression"], variables, steps=steps)
    except CelError as error:
        faults.invalid(f"{at}.messageExpression", shown, f"messageExpression compilation failed: {error}")
        return ["rule"]
    if message.type != STRING:
        faults.invalid(f"{at}.messageExpression", shown, "messageExpression must evaluate to a string")
    return ["rule", "messageExpression"]


@dataclass(frozen=True, slots=True)
class _Shown:
    """A value that error messages contain without quotes."""

    text: str

    def __str__(self) -> str:
        return self.text


def _dumped(rule: Node) -> _Shown:
    """Format a rule as kube-apiserver does, with the field names of the Go type."""
    fields = ("rule", "message", "messageExpression", "reason", "fieldPath", "optionalOldSelf")
    absent = ("", "", "", None, "", None)
    said = ((name, rule.get(name, no)) for name, no in zip(fields, absent, strict=True))
    named = {f"{name[0].upper()}{name[1:]}": value for name, value in said}
    text = json.dumps(named, separators=(",", ":"), ensure_ascii=False)
    return _Shown(text.replace("&", "\\u0026").replace("<", "\\u003c").replace(">", "\\u003e"))
