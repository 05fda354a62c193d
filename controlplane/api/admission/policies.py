"""The admission policies that a replica knows, and the evaluation of the validating ones for a write.

A policy applies through its bindings. Each binding selects some of the requests that the policy matches, and the
parameters for them. It also defines whether a failed validation denies the request, causes a warning or is only
recorded. ``mutating_policies`` applies the mutating policies.

Expressions are compiled (``extensions.admission_policy``) when the first request matches the policy. Most clusters have
no policies, so they never load the compiler.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from controlplane.api.admission.reviewed_object import ReviewedObject
from controlplane.api.codec import as_answered
from controlplane.api.extensions.admission_match import (
    AdmissionRequest,
    MatchRule,
    Selector,
    request_of,
    rule_of,
    selector_of,
)
from controlplane.api.registry import Kind, KindTable, kind_of_resource
from controlplane.api.request import Request
from controlplane.api.stored.listing import list_page
from controlplane.api.stored.objects import ObjectStore
from controlplane.base.errors import Code
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.errors import ApiError, FieldCause
from controlplane.kube.regex import Steps
from controlplane.kube.users import Attributes
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

if TYPE_CHECKING:
    from controlplane.api.cel.authorizer import Judge, Why
    from controlplane.api.extensions.admission_policy import PolicyFailure

__all__ = ["AdmissionPolicies", "BoundPolicy", "ParamsError", "PolicyBinding", "Scope", "Selects"]

_Found = TypeVar("_Found")

log = logging.getLogger("quarterdeck.admission")
_audit = logging.getLogger("quarterdeck.audit")

_NAMESPACES: Final = kind_of_resource("namespaces")
#: Maximum number of parameter objects that a binding can select.
_PARAMS_MAX: Final = 100
_HTTP_CODES: Final = {"Forbidden": 403, "RequestEntityTooLarge": 413, "Invalid": 422}


@dataclass(frozen=True, slots=True)
class Scope:
    """The requests that ``matchConstraints`` or ``matchResources`` select.

    Without rules, a binding applies to all requests that its policy matches.
    """

    rules: tuple[tuple[MatchRule, frozenset[str]], ...]
    excluded: tuple[tuple[MatchRule, frozenset[str]], ...]
    is_exact: bool
    of_namespaces: Selector | None
    of_objects: Selector | None

    def seen_as(self, asked: AdmissionRequest, kinds: Iterable[Kind]) -> Kind | None:
        """Return the version of the kind in which the policy evaluates a request.

        The result is None if the scope does not match the request. ``kinds`` are all served kinds.
        """
        kind = asked.kind
        if any(_covers(one, asked, kind) for one in self.excluded):
            return None
        if not self.rules:
            return kind
        others = () if self.is_exact else (one for one in kinds if one.qualified == kind.qualified and one is not kind)
        versions = (kind, *others)
        return next((one for one in versions if any(_covers(rule, asked, one) for rule in self.rules)), None)


def _covers(rule: tuple[MatchRule, frozenset[str]], asked: AdmissionRequest, kind: Kind) -> bool:
    return rule[0].covers(asked.operation, kind, asked.subresource) and (not rule[1] or asked.name in rule[1])


def _scope_of(said: Mapping[str, Any] | None) -> Scope:
    said = said or {}
    rules, excluded = (
        tuple((rule_of(one), frozenset(one.get("resourceNames") or ())) for one in said.get(word) or ())
        for word in ("resourceRules", "excludeResourceRules")
    )
    return Scope(
        rules,
        excluded,
        said.get("matchPolicy") == "Exact",
        selector_of(said.get("namespaceSelector")),
        selector_of(said.get("objectSelector")),
    )


@dataclass(frozen=True, slots=True)
class PolicyBinding:
    """A binding. ``actions`` are its ``validationActions``, and ``params`` is its ``paramRef``."""

    name: str
    scope: Scope
    actions: frozenset[str]
    params: Mapping[str, Any]


class BoundPolicy:
    """A policy with its bindings. ``text`` has the fields of the policy as JSON."""

    def __init__(self, policy: Unstructured, bindings: Sequence[PolicyBinding]) -> None:
        self.text = policy.fields.text
        self.name = policy.metadata.name
        self.spec = fields_of(policy)["spec"]
        self.fails_open = self.spec.get("failurePolicy") == "Ignore"
        self.scope = _scope_of(self.spec["matchConstraints"])
        kind = self.spec.get("paramKind")
        self.param_kind = None if kind is None else (str(kind["apiVersion"]), str(kind["kind"]))
        self.bindings = bindings


def _bound(policies: Iterable[Unstructured], bindings: Iterable[Unstructured]) -> tuple[BoundPolicy, ...]:
    """Return the policies that have bindings, in the order of their names."""
    bound: dict[str, list[PolicyBinding]] = {}
    for one in sorted(bindings, key=lambda one: one.metadata.name):
        try:
            spec = fields_of(one)["spec"]
            actions, params = frozenset(spec.get("validationActions") or ()), dict(spec.get("paramRef") or {})
            found = PolicyBinding(one.metadata.name, _scope_of(spec.get("matchResources")), actions, params)
            bound.setdefault(spec["policyName"], []).append(found)
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            log.error("event=unusable_policy_binding binding=%s reason=%r", one.metadata.name, error)
    ready = []
    for policy in sorted(policies, key=lambda one: one.metadata.name):
        try:
            if policy.metadata.name in bound:
                ready.append(BoundPolicy(policy, bound[policy.metadata.name]))
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            log.error("event=unusable_policy policy=%s reason=%r", policy.metadata.name, error)
    return tuple(ready)


#: Returns whether the selectors of a scope match the request.
Selects = Callable[[Scope], Awaitable[bool]]


class ParamsError(Exception):
    """The parameters of a binding cannot be found. The message names the reason."""


class AdmissionPolicies:
    """The policies that a replica knows. The object is false if there are none."""

    def __init__(self, store: ObjectStore, kinds: KindTable, disabled: Collection[str] = ()) -> None:
        self._disabled = disabled
        #: Answers authorization checks of expressions. None if authorization is not available.
        self.why: Why | None = None
        self._store = store
        self._kinds = kinds
        self.validating: tuple[BoundPolicy, ...] = ()
        self.mutating: tuple[BoundPolicy, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.validating or self.mutating)

    def set(self, policies: Iterable[Unstructured], bindings: Iterable[Unstructured]) -> None:
        """Replace the known ValidatingAdmissionPolicies and their bindings."""
        self.validating = () if "ValidatingAdmissionPolicy" in self._disabled else _bound(policies, bindings)

    def set_mutating(self, policies: Iterable[Unstructured], bindings: Iterable[Unstructured]) -> None:
        """Replace the known MutatingAdmissionPolicies and their bindings."""
        self.mutating = () if "MutatingAdmissionPolicy" in self._disabled else _bound(policies, bindings)

    def concern(self, asked: AdmissionRequest) -> bool:
        """Return whether a policy can match requests like this one, regardless of the object's name."""
        rules = (rule for one in (*self.mutating, *self.validating) for rule, _ in one.scope.rules)
        kinds = [kind for kind in self._kinds if kind.qualified == asked.kind.qualified]
        return any(rule.covers(asked.operation, kind, asked.subresource) for rule in rules for kind in kinds)

    async def check(
        self, request: Request, asked: AdmissionRequest, new: ReviewedObject, old: ReviewedObject, selects: Selects
    ) -> None:
        """Check that no policy denies a request.

        Raises:
            ApiError: a policy denies the request. The message names the policy and the reason.
        """
        denied: list[tuple[str, str]] = []
        async for one, kind, bindings in self.matching(self.validating, asked, selects):
            if problem := self.unknown_params(one):
                text = f"ValidatingAdmissionPolicy '{one.name}' denied request: failed to configure policy: {problem}"
                denied += [] if one.fails_open else [(text, "Invalid")]
                continue
            for binding in bindings:
                for failure in await self._ask(one, binding, kind, asked, new, old):
                    text = f"ValidatingAdmissionPolicy '{one.name}' with binding '{binding.name}'"
                    _record(asked, text, failure.message)
                    if "Warn" in binding.actions:
                        request.warnings.warn([f"Validation failed for {text}: {failure.message}"])
                    if "Deny" in binding.actions:
                        denied.append((f"{text} denied request: {failure.message}", failure.reason))
        if denied:
            raise _denial(asked, *denied[0])

    async def matching(
        self, policies: Iterable[BoundPolicy], asked: AdmissionRequest, selects: Selects
    ) -> AsyncIterator[tuple[BoundPolicy, Kind, list[PolicyBinding]]]:
        """Yield each policy that matches a request, with the version that it has named and its matching bindings."""
        for one in policies:
            kind = one.scope.seen_as(asked, self._kinds)
            if kind is not None and await selects(one.scope):
                scoped = (binding for binding in one.bindings if binding.scope.seen_as(asked, self._kinds))
                yield one, kind, [binding for binding in scoped if await selects(binding.scope)]

    async def decided(self, asked: AdmissionRequest, judge: Judge[_Found], steps: Steps | None = None) -> _Found:
        """Evaluate ``judge``, whose expressions can use the ``authorizer`` variable to check permissions. ``steps`` is
        a budget that several evaluations share."""
        from controlplane.api.cel.authorizer import with_answers

        assert self.why is not None
        kind = asked.kind
        about = Attributes("", kind.group, kind.resource, asked.subresource, asked.namespace, asked.name)
        return await with_answers(judge, asked.user, about, self.why, steps or Steps())

    def unknown_params(self, one: BoundPolicy) -> str:
        """Return an error text if the ``paramKind`` of a policy is not served, else an empty string."""
        if (kind := one.param_kind) is not None:
            try:
                self._kinds.of_manifest(*kind)
            except ApiError:
                return f"failed to find resource referenced by paramKind: '{kind[0]}, Kind={kind[1]}'"
        return ""

    async def variables(
        self, sees_namespace: bool, kind: Kind, asked: AdmissionRequest, new: ReviewedObject, old: ReviewedObject
    ) -> dict[str, Any]:
        """Return the variables for a policy that has named the version of ``kind``, except ``params``."""
        variables = {"object": await new.values_in(kind), "oldObject": await old.values_in(kind)}
        variables |= {"request": request_of(kind, asked), "namespaceObject": None}
        if sees_namespace and asked.namespace:
            stored = await self._store.get(_NAMESPACES, "", asked.namespace, serializable=True)
            variables["namespaceObject"] = None if stored is None else as_answered(stored.message())
        return variables

    async def _ask(
        self,
        one: BoundPolicy,
        binding: PolicyBinding,
        kind: Kind,
        asked: AdmissionRequest,
        new: ReviewedObject,
        old: ReviewedObject,
    ) -> list[PolicyFailure]:
        """Evaluate a policy for a request with the parameters of one binding. Return the failures."""
        from controlplane.api.extensions.admission_policy import PolicyFailure, policy_of  # slow to load

        try:
            policy = policy_of(one.text)
            params = await self.params(one, binding, asked)
        # ValueError: an invalid policy was stored by an older release, or written to the store directly.
        except (ParamsError, ValueError) as error:
            return [] if one.fails_open else [PolicyFailure(f"failed to configure binding: {error}")]
        variables = await self.variables(policy.sees_namespace, kind, asked, new, old)
        failures: list[PolicyFailure] = []
        for param in params:
            judge = partial(policy.judge, {**variables, "params": param})
            found, annotations = await self.decided(asked, judge)
            failures += found
            for key, text in annotations.items():
                _record(asked, f"{one.name}/{key}", text)
            await asyncio.sleep(0)  # let other tasks run, because an evaluation can take a tenth of a second
        return failures

    async def params(self, one: BoundPolicy, binding: PolicyBinding, asked: AdmissionRequest) -> list[Any]:
        """Return the parameter objects that a binding selects, or ``[None]`` if the policy has no parameters.

        Raises:
            ParamsError: the binding needs parameters and selects none, it selects too many, or they cannot be read.
        """
        kind, wanted = one.param_kind, binding.params
        if kind is None or not wanted:
            return [None]
        row = self._kinds.of_manifest(*kind)
        namespace = (wanted.get("namespace") or asked.namespace) if row.namespaced else ""
        if row.namespaced and not namespace:
            raise ParamsError("cannot use namespaced paramRef in policy binding that matches cluster-scoped resources")
        try:
            if name := wanted.get("name"):
                stored = await self._store.get(row, namespace, name, serializable=True)
                found = [] if stored is None else [as_answered(stored.message())]
            else:
                found = await self._selected(row, namespace, wanted.get("selector") or {})
        except ApiError as error:
            if error.code != Code.INTERNAL:
                raise
            raise ParamsError(error.message) from error  # the value is unreadable, or its conversion webhook failed
        if not found and wanted.get("parameterNotFoundAction") != "Allow":
            raise ParamsError("no params found for policy binding with `Deny` parameterNotFoundAction")
        return found

    async def _selected(self, row: Kind, namespace: str, selector: Mapping[str, Any]) -> list[Any]:
        selects = selector_of(selector)
        matches = None if selects is None else lambda obj: selects(obj.metadata.labels)
        limit = _PARAMS_MAX + 1
        page = await list_page(
            self._store.kv,
            row,
            namespace,
            matches=matches,
            limit=limit,
            serializable=True,
            converter=self._store.converter,
        )
        if len(page.items) == limit:
            raise ParamsError(f"more than {_PARAMS_MAX} parameter objects match the binding")
        return [as_answered(obj) for obj in page.objects()]


def _record(asked: AdmissionRequest, what: str, said: str) -> None:
    at = f"{asked.namespace}/{asked.name}" if asked.namespace else asked.name
    _audit.info("event=policy kind=%s object=%s policy=%r said=%r", asked.kind.kind, at, what, said)


def _denial(asked: AdmissionRequest, text: str, reason: str) -> ApiError:
    return ApiError(
        Code.PERMISSION_DENIED,
        f'{asked.kind.qualified} "{asked.name}" is forbidden: {text}',
        reason=reason,
        causes=(FieldCause("", text),),
        http_code=_HTTP_CODES[reason],
    )
