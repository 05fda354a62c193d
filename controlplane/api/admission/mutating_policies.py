"""Applies MutatingAdmissionPolicies to the object of a write.

The policies run before the mutating webhooks, in the order of their names. A policy runs once for each of its bindings
and parameter objects. Each mutation sees the result of the previous one, with defaults. If the ``failurePolicy`` is
``Ignore``, a mutation that fails is skipped, and the others still apply.

``policies`` knows the policies and finds their parameters. ``extensions.admission_policy`` evaluates their expressions.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any

from controlplane.api.admission.policies import AdmissionPolicies, BoundPolicy, ParamsError, PolicyBinding, Selects
from controlplane.api.admission.reviewed_object import InvalidChangeError, ReviewedObject
from controlplane.api.extensions.admission_match import AdmissionRequest
from controlplane.api.patches.apply_configuration import with_configuration
from controlplane.api.patches.json_patch import FailedTestError, json_patch
from controlplane.api.registry import Kind
from controlplane.api.request import Request
from controlplane.base.errors import Code
from controlplane.base.event_loop.cooperative import call_cooperatively
from controlplane.kube.encoding.schema import published
from controlplane.kube.errors import ApiError, FieldCause
from controlplane.kube.regex import Steps

if TYPE_CHECKING:
    from controlplane.api.extensions.admission_policy import MutatingPolicy, Mutation

__all__ = ["PolicyMutations"]


class PolicyMutations:
    """The mutations of policies for one attempt of a write. ``old`` is the stored object.

    The coroutines return their argument itself if nothing changes. They raise ApiError if a policy fails and its
    ``failurePolicy`` is ``Fail``.
    """

    def __init__(
        self, policies: AdmissionPolicies, request: Request, asked: AdmissionRequest, old: ReviewedObject
    ) -> None:
        self._policies = policies
        self._request = request
        self._asked = asked
        self._old = old
        #: The policies and bindings that have run, and whose ``reinvocationPolicy`` is ``IfNeeded``.
        self._repeatable: list[tuple[BoundPolicy, PolicyBinding, Kind, Any]] = []

    async def apply(self, obj: ReviewedObject, selects: Selects) -> ReviewedObject:
        """Run all policies that match the request."""
        if obj.message is None:  # a deletion has no object
            return obj
        async for one, kind, bindings in self._policies.matching(self._policies.mutating, self._asked, selects):
            if problem := self._policies.unknown_params(one):
                self._fail(one, None, f"failed to configure policy: {problem}")
                continue
            for binding in bindings:
                for param in await self._params(one, binding):
                    obj, has_run = await self._run(one, binding, kind, param, obj)
                    if has_run and one.spec.get("reinvocationPolicy") == "IfNeeded":
                        self._repeatable.append((one, binding, kind, param))
        return obj

    async def apply_again(self, obj: ReviewedObject) -> ReviewedObject:
        """Repeat the policies whose ``reinvocationPolicy`` is ``IfNeeded``, if they ran the first time."""
        for one, binding, kind, param in self._repeatable:
            obj, _ = await self._run(one, binding, kind, param, obj)
        return obj

    async def _params(self, one: BoundPolicy, binding: PolicyBinding) -> list[Any]:
        try:
            return await self._policies.params(one, binding, self._asked)
        except ParamsError as error:
            self._fail(one, binding, f"failed to configure binding: {error}")
            return []

    async def _run(
        self, one: BoundPolicy, binding: PolicyBinding, kind: Kind, param: Any, obj: ReviewedObject
    ) -> tuple[ReviewedObject, bool]:
        """Run a policy with one parameter object. The second result is false if its match conditions are not met."""
        from controlplane.api.extensions.admission_policy import mutating_policy_of  # slow to load

        try:
            policy = mutating_policy_of(one.text)
        except ValueError as wrong:
            self._fail(one, binding, f"failed to configure policy: {wrong}")
            return obj, False
        variables = await self._policies.variables(policy.sees_namespace, kind, self._asked, obj, self._old)
        variables["params"] = param
        matches, error = await self._policies.decided(self._asked, partial(policy.matches, variables))
        if error:
            self._fail(one, binding, error)
        if error or not matches:
            return obj, False
        steps = Steps()  # the budget for all mutations together
        for mutation in policy.mutations:
            await self._let_others_run()
            variables["object"] = await obj.values_in(kind)
            obj, error = await self._mutated(policy, mutation, variables, steps, kind, obj)
            if error:
                self._fail(one, binding, error)
        return obj, True

    async def _mutated(
        self,
        policy: MutatingPolicy,
        mutation: Mutation,
        variables: dict[str, Any],
        steps: Steps,
        kind: Kind,
        obj: ReviewedObject,
    ) -> tuple[ReviewedObject, str]:
        """Return the object after a mutation, or the unchanged object and the reason why the mutation failed."""
        evaluate = partial(policy.patch_of, mutation, variables)
        patch, error = await self._policies.decided(self._asked, evaluate, steps)
        if error:
            return obj, error
        try:
            values = await call_cooperatively(obj.message.ByteSize(), _patched, kind, variables["object"], patch)
        except ValueError as wrong:
            return obj, str(wrong)
        try:
            return await obj.changed_to(kind, values, strict=not kind.is_custom), ""
        except InvalidChangeError as wrong:
            return obj, str(wrong)

    async def _let_others_run(self) -> None:
        """Let other tasks run, and end the request if its time is up. Each mutation can take a tenth of a second."""
        await asyncio.sleep(0)
        if self._request.remaining_s <= 0:
            text = "the MutatingAdmissionPolicies did not finish within the time limit of the request"
            raise ApiError(Code.DEADLINE_EXCEEDED, text, reason="Timeout")

    def _fail(self, one: BoundPolicy, binding: PolicyBinding | None, why: str) -> None:
        """Deny the request, unless the policy ignores failures."""
        if not one.fails_open:
            through = "" if binding is None else f" with binding '{binding.name}'"
            text = f"policy '{one.name}'{through} denied request: {why}"
            raise ApiError(Code.PERMISSION_DENIED, text, reason="Invalid", causes=[FieldCause("", text)], http_code=403)


def _patched(kind: Kind, values: dict[str, Any], patch: Any) -> Any:
    """Apply a configuration or a JSON patch. If a ``test`` operation fails, the object stays as it is.

    Raises:
        ValueError: the patch does not fit the object.
    """
    if isinstance(patch, dict):
        is_whole = values["kind"] == kind.kind  # otherwise it is the object's Scale
        schema = kind.schema() if kind.schema and is_whole else published(values["apiVersion"], values["kind"])
        try:
            return with_configuration(values, patch, schema)
        except ValueError as error:
            raise ValueError(f"error applying patch: invalid ApplyConfiguration: {error}") from error
    try:
        return json_patch(values, patch)
    except FailedTestError:
        return values
    except ApiError as error:
        raise ValueError(f"JSON Patch: {error.message:.1000}") from error
