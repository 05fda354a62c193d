"""Compiles and evaluates the CEL expressions of validating and mutating admission policies. All functions are pure.

``admission.policies`` decides which policies apply to a request. It acts on the results of validations, and
``admission.mutating_policies`` on those of mutations.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final, NamedTuple

from controlplane.api.cel.authorizer import AUTHORIZER_TYPES
from controlplane.api.cel.objects import JSON_PATCH, OBJECT, as_json
from controlplane.api.cel.program import CelError, EvaluationError, Program, TooManyStepsError, compile_expression
from controlplane.api.cel.schemas import type_in_policy, type_of
from controlplane.api.cel.types import BOOL, DYN, NULL, STRING, ObjectType, Type, list_of
from controlplane.api.extensions.admission_match import EXPRESSIONS_STEPS_MAX
from controlplane.kube.encoding.schema import Schema
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.regex import Steps
from controlplane.pb.k8s.admissionregistration_v1_pb2 import (
    ExpressionWarning,
    MatchCondition,
    MutatingAdmissionPolicy,
    ValidatingAdmissionPolicy,
)

__all__ = [
    "AdmissionPolicy",
    "MatchConditions",
    "MutatingPolicy",
    "Mutation",
    "PolicyFailure",
    "conditions_of",
    "judge_conditions",
    "judge_expressions",
    "mutating_policy_of",
    "policy_of",
    "type_warnings",
]

Json = Mapping[str, Any]

#: Limits of the type warnings in a policy's status: their number, and the length of the text about one kind.
_WARNINGS_MAX: Final = 50
_WARNING_CHARS_MAX: Final = 1_000

# -- variables of expressions ---------------------------------------------------------------------------------------

_TEXT: Final[Json] = {"type": "string"}
_TEXTS: Final[Json] = {"type": "array", "items": _TEXT}


def _object(texts: str = "", **properties: Json) -> Json:
    return {"type": "object", "properties": {**dict.fromkeys(texts.split(), _TEXT), **properties}}


_KIND: Final = _object("group version kind")
_RESOURCE: Final = _object("group version resource")
_ANYTHING: Final[Json] = {"x-kubernetes-int-or-string": True}
_REQUEST: Final = _object(
    "name namespace operation requestSubResource subResource",
    kind=_KIND,
    resource=_RESOURCE,
    requestKind=_KIND,
    requestResource=_RESOURCE,
    userInfo=_object("username uid", groups=_TEXTS, extra={"type": "object", "additionalProperties": _TEXTS}),
    dryRun={"type": "boolean"},
    options=_ANYTHING,
)
_MAP: Final[Json] = {"type": "object", "additionalProperties": _TEXT}
_TIME: Final[Json] = {"type": "string", "format": "date-time"}
_META: Final = _object(
    "name generateName namespace uid resourceVersion",
    labels=_MAP,
    annotations=_MAP,
    finalizers=_TEXTS,
    generation={"type": "integer"},
    deletionGracePeriodSeconds={"type": "integer"},
    creationTimestamp=_TIME,
    deletionTimestamp=_TIME,
)
_NAMESPACE: Final = _object("apiVersion kind", metadata=_META, spec=_object(finalizers=_TEXTS), status=_object("phase"))


def _known(node: Json, name: str) -> Type:
    found = type_of(node, name)
    assert found is not None
    return found


_SEEN_BY_WEBHOOKS: Final[Mapping[str, Type]] = {
    **AUTHORIZER_TYPES,
    "object": DYN,
    "oldObject": DYN,
    "request": _known(_REQUEST, "kubernetes.AdmissionRequest"),
}


def _variables(spec: Json) -> dict[str, Type]:
    params = {"params": DYN} if spec.get("paramKind") else {}
    return {**_SEEN_BY_WEBHOOKS, "namespaceObject": _known(_NAMESPACE, "kubernetes.Namespace"), **params}


class _Named(dict[str, Any]):
    """The variables that a policy defines. Each variable is evaluated when an expression first uses it."""

    def __init__(self, programs: Mapping[str, Program], variables: Json, steps: Steps) -> None:
        super().__init__()
        self._programs = programs
        self._variables = {**variables, "variables": self}
        self._steps = steps

    def __contains__(self, name: object) -> bool:
        return name in self._programs

    def __missing__(self, name: str) -> Any:
        try:
            value = self[name] = self._programs[name].evaluate(self._variables, self._steps)
        except EvaluationError as error:
            raise EvaluationError(f'composited variable "{name}" fails to evaluate: {error}') from error
        return value


# -- evaluation -----------------------------------------------------------------------------------------------------


class PolicyFailure(NamedTuple):
    """A failed validation. ``reason`` is the reason in the API error, as in Kubernetes."""

    message: str
    reason: str = "Invalid"


@dataclass(frozen=True, slots=True)
class _Validation:
    text: str
    program: Program
    message: str
    made_message: Program | None
    reason: str


class MatchConditions:
    """The ``matchConditions`` of a policy or webhook.

    Args:
        texts: the expressions.
        known: types of the variables that the expressions can use.
        steps: the budget for compilation.

    Raises:
        CelError: an expression is invalid or uses something that is not supported.
    """

    def __init__(self, texts: Iterable[str], known: Mapping[str, Type], steps: Steps) -> None:
        self.programs = [compile_expression(text, known, BOOL, steps) for text in texts]

    def hold(self, values: Json, steps: Steps) -> tuple[bool, str]:
        """Return whether all conditions are true, and an error text if a condition cannot be evaluated.

        A false condition decides the result even if the evaluation of another condition fails.
        """
        errors = []
        for program in self.programs:
            value, error = _value(program, values, steps)
            if error:
                errors.append(f"expression '{program.text}' resulted in error: {error}")
            elif value is not True:
                return False, ""
        return True, ", ".join(errors)


def _once[Said, Read](read: Callable[[Said], Read]) -> Callable[[Said], Read]:
    """Cache the result for each input, including errors, because every write needs it."""

    @lru_cache(maxsize=1_000)
    def outcome(said: Said) -> Read | ValueError:
        try:
            return read(said)
        except ValueError as error:
            return error

    def known(said: Said) -> Read:
        found = outcome(said)
        if isinstance(found, ValueError):
            raise found
        return found

    return known


@_once
def conditions_of(texts: tuple[str, ...]) -> MatchConditions:
    """Compile the match conditions of a webhook. Raises CelError."""
    return MatchConditions(texts, _SEEN_BY_WEBHOOKS, Steps(EXPRESSIONS_STEPS_MAX))


class _Policy:
    """The match conditions and variables of a policy.

    Attributes:
        sees_namespace: whether an expression uses ``namespaceObject``.

    Raises:
        CelError: an expression is invalid or uses something that is not supported.
    """

    def __init__(self, spec: Json) -> None:
        self._known, self._steps = _variables(spec), Steps(EXPRESSIONS_STEPS_MAX)
        self._constructs = "mutations" in spec
        texts = [one["expression"] for one in spec.get("matchConditions") or ()]
        self._conditions = MatchConditions(texts, self._known, self._steps)
        self.sees_namespace = any("namespaceObject" in one.uses for one in self._conditions.programs)
        self._programs: dict[str, Program] = {}
        types: dict[str, Type] = {}
        if spec.get("variables"):
            self._known["variables"] = ObjectType("kubernetes.variables", lambda: types)
        for one in spec.get("variables") or ():
            program = self._programs[one["name"]] = self._compiled(one["expression"])
            types[one["name"]] = program.type

    def _compiled(self, text: str, wanted: Type | None = None) -> Program:
        program = compile_expression(text, self._known, wanted, self._steps, constructs=self._constructs)
        self.sees_namespace |= "namespaceObject" in program.uses
        return program

    def _values(self, variables: Json, authorizer: Json, steps: Steps) -> Json:
        """Return all variables of an expression, including those that the policy defines."""
        variables = {**variables, **authorizer}
        return {**variables, "variables": _Named(self._programs, variables, steps)}

    def matches(self, variables: Json, authorizer: Json, steps: Steps) -> tuple[bool, str]:
        """Evaluate the match conditions; see :meth:`MatchConditions.hold`. ``authorizer`` contains the variables for
        authorization checks."""
        return self._conditions.hold({**variables, **authorizer}, steps)


class Mutation(NamedTuple):
    """A compiled mutation. ``result_type`` is an ``Object`` or a list of ``JSONPatch``."""

    program: Program
    result_type: Type


#: The ``patchType`` of a mutation -> the field with its expression, and the type of the result.
_PATCH_TYPES: Final = {
    "ApplyConfiguration": ("applyConfiguration", OBJECT),
    "JSONPatch": ("jsonPatch", list_of(JSON_PATCH)),
}


class MutatingPolicy(_Policy):
    """A compiled MutatingAdmissionPolicy."""

    def __init__(self, spec: Json) -> None:
        super().__init__(spec)
        self.mutations = []
        for one in spec["mutations"]:
            field, result_type = _PATCH_TYPES[one["patchType"]]
            self.mutations.append(Mutation(self._compiled(one[field]["expression"]), result_type))

    def patch_of(self, mutation: Mutation, variables: Json, authorizer: Json, steps: Steps) -> tuple[Any, str]:
        """Evaluate a mutation. Return a configuration or a list of patch operations as plain values, or the reason why
        the expression cannot be evaluated."""
        values = self._values(variables, authorizer, steps)

        def evaluate() -> Any:
            patch = mutation.program.evaluate(values, steps)
            if not isinstance(patch, dict if mutation.result_type == OBJECT else list):
                raise EvaluationError(f"the result must be of type {mutation.result_type}")
            return as_json(patch, steps)

        patch, error = _outcome(evaluate, steps)
        return patch, error and f"expression '{mutation.program.text}' resulted in error: {error}"


class AdmissionPolicy(_Policy):
    """A compiled ValidatingAdmissionPolicy."""

    def __init__(self, spec: Json) -> None:
        super().__init__(spec)
        self.fails_open = spec.get("failurePolicy") == "Ignore"
        self._validations = [self._validation(one) for one in spec.get("validations") or ()]
        self._annotations = [
            (str(one["key"]), self._compiled(one["valueExpression"])) for one in spec.get("auditAnnotations") or ()
        ]

    def _validation(self, said: Json) -> _Validation:
        made = said.get("messageExpression")
        return _Validation(
            said["expression"].strip(),
            self._compiled(said["expression"], BOOL),
            (said.get("message") or "").strip(),
            self._compiled(made, STRING) if made else None,
            said.get("reason") or "Invalid",
        )

    def judge(self, variables: Json, authorizer: Json, steps: Steps) -> tuple[list[PolicyFailure], dict[str, str]]:
        """Evaluate the policy for a request. Return the failures and the audit annotations.

        An expression that cannot be evaluated is a failure, unless the ``failurePolicy`` is ``Ignore``. ``authorizer``
        contains the variables for authorization checks.
        """
        values = self._values(variables, authorizer, steps)
        matches, error = self.matches(variables, authorizer, steps)
        if not matches or error:
            return ([PolicyFailure(error)] if error and not self.fails_open else []), {}
        failures = [one for one in (self._ask(each, values, steps) for each in self._validations) if one is not None]
        annotations = {}
        for key, program in self._annotations:
            value, error = _value(program, values, steps)
            if error and not self.fails_open:
                failures.append(PolicyFailure(f"expression '{program.text}' resulted in error: {error}"))
            elif isinstance(value, str) and value.strip():
                annotations[key] = value.strip()
        return failures, annotations

    def _ask(self, one: _Validation, values: Json, steps: Steps) -> PolicyFailure | None:
        value, error = _value(one.program, values, steps)
        if error:
            return None if self.fails_open else PolicyFailure(f"expression '{one.text}' resulted in error: {error}")
        if value is True:
            return None
        made = _value(one.made_message, values, steps)[0] if one.made_message is not None else ""
        said = made.strip() if isinstance(made, str) and "\n" not in made.strip() else ""
        return PolicyFailure(said or one.message or f"failed expression: {one.text}", one.reason)


def _value(program: Program, values: Json, steps: Steps) -> tuple[Any, str]:
    """Return the value of an expression, or the reason why it cannot be evaluated."""
    return _outcome(lambda: program.evaluate(values, steps), steps)


def _outcome(evaluate: Callable[[], Any], steps: Steps) -> tuple[Any, str]:
    try:
        return evaluate(), ""
    except EvaluationError as error:
        return None, str(error)
    except TooManyStepsError:
        steps.left = 0
        return None, "operation cancelled: actual cost limit exceeded"


@_once
def policy_of(fields: bytes) -> AdmissionPolicy:
    """Compile the policy with these fields, which are JSON. Raises ValueError if they are not a valid policy."""
    return _compiled_policy(AdmissionPolicy, fields)


@_once
def mutating_policy_of(fields: bytes) -> MutatingPolicy:
    """Compile a MutatingAdmissionPolicy as :func:`policy_of` does."""
    return _compiled_policy(MutatingPolicy, fields)


def _compiled_policy[Read](compiled: Callable[[Json], Read], fields: bytes) -> Read:
    try:
        return compiled(json.loads(fields)["spec"])
    # the policy was written to the store directly, without validation
    except (AttributeError, KeyError, TypeError) as error:
        raise ValueError(f"the policy does not match its schema: {error!r}") from error


# -- validation of expressions --------------------------------------------------------------------------------------


def judge_conditions(conditions: Sequence[MatchCondition], at: str, faults: FieldErrors, steps: Steps) -> None:
    """Validate the expressions in the ``matchConditions`` of a webhook.

    ``at`` is the path of the conditions, and ``steps`` is the budget for compilation.
    """
    for number, one in enumerate(conditions):
        _judge(one.expression, _SEEN_BY_WEBHOOKS, f"{at}[{number}].expression", faults, steps, BOOL)


def judge_expressions(
    policy: MutatingAdmissionPolicy | ValidatingAdmissionPolicy, faults: FieldErrors, steps: Steps
) -> None:
    """Validate the expressions of a policy. ``steps`` is the budget for compilation."""
    spec, mutates = policy.spec, isinstance(policy, MutatingAdmissionPolicy)
    known = _variables({"paramKind": spec.HasField("paramKind")})
    for number, condition in enumerate(spec.matchConditions):
        _judge(condition.expression, known, f"spec.matchConditions[{number}].expression", faults, steps, BOOL)
    types: dict[str, Type] = {}
    if spec.variables:
        known["variables"] = ObjectType("kubernetes.variables", lambda: types)
    for number, variable in enumerate(spec.variables):
        path = f"spec.variables[{number}].expression"
        if variable.Expression.strip():
            types[variable.Name] = _judge(variable.Expression, known, path, faults, steps, constructs=mutates)
    if isinstance(policy, MutatingAdmissionPolicy):
        for number, mutation in enumerate(policy.spec.mutations):
            if mutation.patchType in _PATCH_TYPES:
                field, result_type = _PATCH_TYPES[mutation.patchType]
                path = f"spec.mutations[{number}].{field}.expression"
                _judge(getattr(mutation, field).expression, known, path, faults, steps, result_type, constructs=True)
        return
    for_messages = {name: kind for name, kind in known.items() if name not in AUTHORIZER_TYPES}
    for number, validation in enumerate(policy.spec.validations):
        path = f"spec.validations[{number}]"
        _judge(validation.Expression, known, f"{path}.expression", faults, steps, BOOL)
        _judge(validation.messageExpression, for_messages, f"{path}.messageExpression", faults, steps, STRING)
    for number, annotation in enumerate(policy.spec.auditAnnotations):
        path = f"spec.auditAnnotations[{number}].valueExpression"
        _judge(annotation.valueExpression, known, path, faults, steps, STRING, NULL)


def type_warnings(
    policy: ValidatingAdmissionPolicy, schemas: Mapping[str, Schema | None], params: Schema | None
) -> list[ExpressionWarning]:
    """Check the validations against the schemas of kinds, by name. The check ends when it has used up its budget."""
    steps, found = Steps(EXPRESSIONS_STEPS_MAX), dict[str, list[str]]()
    for name, schema in schemas.items():
        known = {**_variables({}), "params": type_in_policy(params, "params")}
        known["object"] = known["oldObject"] = type_in_policy(schema, "object")
        for path, error in _type_errors(policy, known, steps):
            found.setdefault(path, []).append(f"{name}: {error}"[:_WARNING_CHARS_MAX])
    warnings = [ExpressionWarning(fieldRef=path, warning="\n".join(errors)) for path, errors in found.items()]
    return warnings[:_WARNINGS_MAX]


def _type_errors(
    policy: ValidatingAdmissionPolicy, known: dict[str, Type], steps: Steps
) -> Iterator[tuple[str, CelError]]:
    types: dict[str, Type] = {}
    known["variables"] = ObjectType("kubernetes.variables", lambda: types)
    for variable in policy.spec.variables:
        types[variable.Name] = _judge(variable.Expression, known, "", FieldErrors(), steps)
    for number, one in enumerate(policy.spec.validations):
        for field, text in (("expression", one.Expression), ("messageExpression", one.messageExpression)):
            try:
                if text:
                    compile_expression(text, known, steps=steps)
            except CelError as error:
                if isinstance(error.__cause__, TooManyStepsError):
                    return
                yield f"spec.validations[{number}].{field}", error


def _judge(
    text: str,
    known: Mapping[str, Type],
    path: str,
    faults: FieldErrors,
    steps: Steps,
    *wanted: Type,
    constructs: bool = False,
) -> Type:
    """Return the type of an expression. The type of an absent or invalid expression is ``DYN``."""
    if not text.strip():
        return DYN
    try:
        kind = compile_expression(text, known, steps=steps, constructs=constructs).type
    except CelError as error:
        faults.invalid(path, text, f"compilation failed: {error}")
        return DYN
    is_any_list = kind == list_of(DYN) and list_of(JSON_PATCH) in wanted  # such as an empty patch
    if wanted and kind not in wanted and not is_any_list:
        names = " ".join(str(one) if one.of else one.name for one in wanted)
        allowed = names if len(wanted) == 1 else f"one of [{names}]"
        faults.invalid(path, text, f"must evaluate to {allowed} but got {kind}")
    return kind
