"""Calls admission webhooks for writes.

As in Kubernetes, mutating policies and then mutating webhooks run one after another. Those with the
``reinvocationPolicy`` ``IfNeeded`` run once more if the object has changed. Then the validating policies run, and then
all validating webhooks at the same time.

``writes`` creates a :class:`Review` for each write that a webhook or policy applies to. Other writes cost only a
dictionary lookup. No lock is held during the calls. If another client changes the object in the meantime, the write is
retried on the newer version, and the webhooks are called again.

``extensions.admission_match`` parses the configurations, ``webhook_calls`` is the HTTP client, and ``replica.webhooks``
keeps the configurations current.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from controlplane.api import lifecycle, metrics
from controlplane.api.admission.mutating_policies import PolicyMutations
from controlplane.api.admission.policies import AdmissionPolicies, Scope
from controlplane.api.admission.reviewed_object import InvalidChangeError, ReviewedObject
from controlplane.api.extensions.admission_match import (
    GROUP,
    AdmissionRequest,
    Match,
    Webhook,
    WebhookAnswer,
    denial,
    find,
    read_answer,
    request_of,
    review_of,
)
from controlplane.api.extensions.webhook_client import Call, WebhookError
from controlplane.api.kinds import ServedKinds
from controlplane.api.patches.json_patch import json_patch
from controlplane.api.registry import Kind, kind_of_resource
from controlplane.api.request import Request
from controlplane.api.stored.objects import ObjectStore
from controlplane.base.clock import Clock
from controlplane.base.errors import Code
from controlplane.base.limits import MIB
from controlplane.base.rand import Rand, new_uuid
from controlplane.kube.errors import ApiError
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = ["Admission", "Call", "Complete", "Review", "WebhookError"]

log = logging.getLogger("quarterdeck.admission")

#: Maximum number of calls that run or wait for a connection, and maximum total size of the objects that they send.
#: Further calls are refused immediately.
CALLS_MAX: Final = 2_000
CALLS_BYTES_MAX: Final = 64 * MIB
_NAMESPACES: Final = kind_of_resource("namespaces")

#: Runs the built-in admission steps that complete a new object, in place. Raises ApiError.
Complete = Callable[[Any], Awaitable[None]]


class Admission:
    """The webhooks and admission policies that a replica knows, except those of ``disabled`` plugins.

    Attributes:
        look: loads the webhook configurations while they are not loaded yet; None when they are loaded.
        converter: converts custom resources for webhooks and policies that have named another version.
        policies: the validating and mutating admission policies.
    """

    def __init__(
        self, store: ObjectStore, kinds: ServedKinds, clock: Clock, rand: Rand, disabled: Collection[str] = ()
    ) -> None:
        self._disabled = disabled
        self.look: Callable[[], Awaitable[None]] | None = None
        self.policies = AdmissionPolicies(store, kinds, disabled)
        self.converter = store.converter
        self._store = store
        self._kinds = kinds
        self._clock = clock
        self._rand = rand
        self._mutating: tuple[Webhook, ...] = ()
        self._validating: tuple[Webhook, ...] = ()
        #: (operation, API version, resource, subresource) -> the kind, and the mutating and validating webhooks that
        #: match.
        self._found: dict[tuple[str, str, str, str], tuple[Kind, tuple[Match, ...], tuple[Match, ...]]] = {}
        #: Names of webhooks whose failure was logged. A name is removed when the webhook answers again.
        self._failing: set[str] = set()
        self._calls = self._calls_bytes = 0
        self._call: Call | None = None
        self._can_call = asyncio.Event()

    def set(self, mutating: Iterable[Webhook], validating: Iterable[Webhook]) -> None:
        """Replace the known webhooks. They are called in the given order."""
        self._mutating = () if "MutatingAdmissionWebhook" in self._disabled else tuple(mutating)
        self._validating = () if "ValidatingAdmissionWebhook" in self._disabled else tuple(validating)
        self._found = {}
        self._failing.intersection_update(one.name for one in self.webhooks)

    @property
    def webhooks(self) -> Sequence[Webhook]:
        """The mutating webhooks, then the validating webhooks, in calling order."""
        return (*self._mutating, *self._validating)

    def connect(self, call: Call) -> None:
        """Set the function that calls admission and conversion webhooks. Requests that need a webhook wait for it."""
        self.converter.connect(call)
        self._call = call
        self._can_call.set()

    async def review(
        self,
        request: Request,
        operation: str,
        kind: Kind,
        options: api_pb2.WriteOptions | None = None,
        *,
        subresource: str = "",
        object_kind: str = "",
    ) -> Review | None:
        """Create the review of a request, or return None if no webhook or policy can apply to it.

        ``object_kind`` has the same meaning as in AdmissionRequest.

        Raises:
            ApiError: the webhook configurations cannot be loaded.
        """
        if not request.is_reviewed or kind.group == GROUP:
            return None
        if self.look is not None:
            await self.look()
        if not self.webhooks and not self.policies:
            return None
        if request.operation.subresource == "scale":  # the object is changed, and webhooks see the Scale
            subresource, object_kind = "scale", "Scale"
        at = (operation, kind.api_version, kind.resource, subresource)
        found = self._found.get(at)
        if found is None or found[0] is not kind:
            mutating, validating = (
                find(webhooks, operation, kind, subresource, self._kinds)
                for webhooks in (self._mutating, self._validating)
            )
            found = self._found[at] = (kind, mutating, validating)
        options = options or api_pb2.WriteOptions()
        asked = AdmissionRequest(
            operation,
            kind,
            subresource,
            "",
            "",
            request.caller.user,
            options.dry_run,
            options.field_manager,
            object_kind,
        )
        if not found[1] and not found[2] and not self.policies.concern(asked):
            return None
        return Review(self, request, asked, found[1], found[2])

    async def ask(
        self, request: Request, one: Match, asked: AdmissionRequest, new: bytes, old: bytes
    ) -> WebhookAnswer | None:
        """Call a webhook. Return None if the call failed and the webhook's ``failurePolicy`` is ``Ignore``.

        ``new`` and ``old`` are encoded by :func:`~controlplane.api.extensions.admission_match.text_of`.

        Raises:
            ApiError: the webhook denies the request, or it failed and its ``failurePolicy`` is ``Fail``.
        """
        webhook, begun_s, size_bytes = one.webhook, self._clock.monotonic(), len(new) + len(old)
        if self._calls >= CALLS_MAX or self._calls_bytes + size_bytes > CALLS_BYTES_MAX:
            text = f"{self._calls} requests wait for admission webhooks on this control-plane replica: try again later"
            raise ApiError(Code.RESOURCE_EXHAUSTED, text, reason="TooManyRequests")
        self._calls += 1
        self._calls_bytes += size_bytes
        try:
            answer, why = await self._answer(one, asked, new, old, min(webhook.timeout_s, request.remaining_s))
        finally:
            self._calls -= 1
            self._calls_bytes -= size_bytes
        # When the time limit of the request has passed, no time is left for the other webhooks. Then the request fails
        # even if the failurePolicy is Ignore.
        fails_open = webhook.fails_open and request.remaining_s > 0
        form = "admit" if webhook.mutates else "validating"
        rejected = str(not answer.allowed if answer is not None else not fails_open).lower()
        took_s = self._clock.monotonic() - begun_s
        metrics.WEBHOOK_SECONDS.labels(webhook.name, form, asked.operation, rejected).observe(took_s)
        if answer is not None:
            self._failing.discard(webhook.name)
            request.warnings.warn(answer.warnings)
            if not answer.allowed:
                raise denial(webhook.name, answer.status)
            return answer
        if webhook.name not in self._failing:  # log only the first of several failures
            self._failing.add(webhook.name)
            log.warning("event=webhook_failed webhook=%s ignored=%s reason=%s", webhook.name, fails_open, why)
        if not fails_open:
            raise _internal(f'failed calling webhook "{webhook.name}": {why}')
        metrics.WEBHOOK_FAILURES_IGNORED.labels(webhook.name, form).inc()
        return None

    async def holds(self, one: Match, asked: AdmissionRequest, new: Any, old: Any) -> bool:
        """Return whether the match conditions of a webhook are true.

        Raises:
            ApiError: a condition cannot be evaluated, and the webhook's ``failurePolicy`` is ``Fail``.
        """
        if not one.webhook.conditions:
            return True
        from controlplane.api.extensions.admission_policy import (
            conditions_of,  # imported here because it is slow to load and most webhooks have no conditions
        )

        values = {"object": new, "oldObject": old, "request": request_of(one.kind, asked)}
        try:
            conditions = conditions_of(one.webhook.conditions)
            holds, error = await self.policies.decided(
                asked, lambda more, steps: conditions.hold({**values, **more}, steps)
            )
        except ValueError as wrong:  # an older release stored the conditions without validation
            holds, error = True, str(wrong)
        await asyncio.sleep(0)  # let other tasks run, because the evaluation can take a tenth of a second
        if error and not one.webhook.fails_open:
            text = f'{asked.kind.qualified} "{asked.name}" is forbidden: {error}'
            raise ApiError(Code.PERMISSION_DENIED, text, reason="Forbidden")
        return holds and not error

    async def _answer(
        self, one: Match, asked: AdmissionRequest, new: bytes, old: bytes, timeout_s: float
    ) -> tuple[WebhookAnswer | None, str]:
        """Call a webhook. Return its answer, or None and the reason for the failure."""
        webhook, uid = one.webhook, new_uuid(self._rand)
        try:
            async with asyncio.timeout(max(timeout_s, 0.0)):
                await self._can_call.wait()
                assert self._call is not None
                body = await self._call(webhook, review_of(one, asked, uid, new, old))
            return read_answer(body, uid, webhook.version, mutating=webhook.mutates), ""
        except TimeoutError:
            return None, f'failed to call webhook: Post "{webhook.address}": context deadline exceeded'
        except WebhookError as error:
            return None, f"failed to call webhook: {error}"
        except ValueError as error:
            return None, f"received invalid webhook response: {error}"

    async def labels_of_namespace(self, name: str) -> Mapping[str, str]:
        """Return the labels of a namespace, or an empty mapping if it does not exist."""
        stored = await self._store.get(_NAMESPACES, "", name, serializable=True)
        return {} if stored is None else dict(stored.message().metadata.labels)


class Review:
    """The admission review of one request, including all retries of its write."""

    def __init__(
        self,
        admission: Admission,
        request: Request,
        asked: AdmissionRequest,
        mutating: Sequence[Match],
        validating: Sequence[Match],
    ) -> None:
        self._admission = admission
        self._request = request
        self._asked = asked
        self._mutating = mutating
        self._validating = validating
        self._namespace: Mapping[str, str] | None = None
        #: The stored object of the current attempt. Mutating and validating webhooks share its conversions.
        self._old = self._reviewed(None)

    async def mutated(self, new: Any, old: Any, complete: Complete | None = None) -> Any:
        """Return the object after all mutating policies and webhooks. Return ``new`` itself if nothing changed.

        ``new`` is None for a delete, and ``old`` is None for a create. If the object has changed, ``complete``
        runs before policies and webhooks run again.

        Raises:
            ApiError: a policy or webhook denies the request.
        """
        self._namespace = None
        if not self._mutating and not self._admission.policies.mutating:
            return new
        first, before = await self._prepared(new, old)
        asked = self._about(new if new is not None else old)
        policies = PolicyMutations(self._admission.policies, self._request, asked, before)
        obj = await policies.apply(
            first, partial(self._selects, asked=asked, values=first.values, before=before.values)
        )
        # webhooks with the reinvocationPolicy IfNeeded, each with the object as it was after its call
        called: list[tuple[Match, ReviewedObject]] = []
        for one in self._mutating:
            if await self._is_for(one, asked, obj, before):
                obj = await self._changed(one, asked, obj, before)
                called += [(one, obj)] if one.webhook.is_called_again else []
        if obj is not first:  # as in Kubernetes, a policy runs again even if only its own mutation changed the object
            obj = await policies.apply_again(obj if complete is None else await obj.completed(complete))
        for one, seen in called:
            if seen is not obj and await self._is_for(one, asked, obj, before):
                obj = await self._changed(one, asked, obj, before)
        self._request.begin_step("admission")
        if obj is first:
            return new
        warn = self._request.warnings.warn
        return lifecycle.keep_admitted(asked.kind, obj.message, new, old, asked.subresource, warn)

    async def _changed(
        self, one: Match, asked: AdmissionRequest, new: ReviewedObject, old: ReviewedObject
    ) -> ReviewedObject:
        """Call a mutating webhook and return the changed object. Return ``new`` itself if nothing changed."""
        answer = await self._ask(one, asked, new, old)
        if answer is None or not answer.patch:
            return new
        values = await new.values_in(one.kind)
        failure = f'failed calling webhook "{one.webhook.name}": its patch cannot be applied'
        if values is None:
            raise _internal(f"{failure}: there is no object to patch")
        try:
            patched = json_patch(values, answer.patch)
        except (ApiError, ValueError) as error:
            raise _internal(f"{failure}: {error}") from error
        try:
            return await new.changed_to(one.kind, patched)
        except InvalidChangeError as error:
            raise _internal(f"{failure}: {error}") from error

    async def validated(self, new: Any, old: Any) -> None:
        """Check that all policies and validating webhooks allow a write. ``new`` is the object as it will be stored.

        The arguments are those of :meth:`mutated`.

        Raises:
            ApiError: a policy or webhook denies the request.
        """
        if self._validating or self._admission.policies.validating:
            await self._all(self._about(new if new is not None else old), *await self._prepared(new, old))

    async def passed(self, namespace: str, name: str, values: Mapping[str, Any]) -> None:
        """Check that all webhooks allow a request that stores no object of its own, such as an ``exec``.

        Patches of mutating webhooks are ignored.

        Raises:
            ApiError: a policy or webhook denies the request.
        """
        asked = _named(self._asked, namespace, name)
        new, old = self._reviewed(values), self._reviewed(None)
        for one in self._mutating:
            if await self._is_for(one, asked, new, old):
                await self._ask(one, asked, new, old)
        await self._all(asked, new, old)

    async def admitted(self, namespace: str, name: str, values: Any, checked: Callable[[Any], Any]) -> Any:
        """Like :meth:`passed`, but apply the patches, and return the result. ``checked`` receives the values after each
        patch. It returns them in their normal form, or raises ValueError."""
        asked = _named(self._asked, namespace, name)
        new, old = self._reviewed(values), self._reviewed(None)
        for one in self._mutating:
            answer = await self._ask(one, asked, new, old) if await self._is_for(one, asked, new, old) else None
            if answer is not None and answer.patch:
                try:
                    new = self._reviewed(checked(json_patch(new.values, answer.patch)))
                except (ApiError, ValueError) as error:
                    failure = f'failed calling webhook "{one.webhook.name}": its patch cannot be applied'
                    raise _internal(f"{failure}: {error}") from error
        await self._all(asked, new, old)
        return new.values

    async def _all(self, asked: AdmissionRequest, new: ReviewedObject, old: ReviewedObject) -> None:
        selects = partial(self._selects, asked=asked, values=new.values, before=old.values)
        await self._admission.policies.check(self._request, asked, new, old, selects)
        wanted = [one for one in self._validating if await self._is_for(one, asked, new, old)]
        calls = (self._ask(one, asked, new, old) for one in wanted)
        for outcome in await asyncio.gather(*calls, return_exceptions=True):
            if isinstance(outcome, BaseException):
                raise outcome
        self._request.begin_step("admission")

    async def _ask(
        self, one: Match, asked: AdmissionRequest, new: ReviewedObject, old: ReviewedObject
    ) -> WebhookAnswer | None:
        self._request.begin_step("webhooks")
        return await self._admission.ask(
            self._request, one, asked, await new.text_in(one.kind), await old.text_in(one.kind)
        )

    async def _is_for(self, one: Match, asked: AdmissionRequest, new: ReviewedObject, old: ReviewedObject) -> bool:
        """Return whether the selectors and match conditions of a webhook accept a request that its rules match."""
        if not await self._selects(one.webhook, asked, new.values, old.values):
            return False
        return await self._admission.holds(one, asked, await new.values_in(one.kind), await old.values_in(one.kind))

    async def _selects(self, webhook: Webhook | Scope, asked: AdmissionRequest, values: Any, before: Any) -> bool:
        """Return whether the object selector and the namespace selector match.

        The object selector must match the new or the old object. It never matches objects without metadata, such as the
        options of an ``exec``.
        """
        states = [one for one in (values, before) if one is not None and "metadata" in one]
        if webhook.of_objects is not None and not any(webhook.of_objects(_labels(one)) for one in states):
            return False
        if webhook.of_namespaces is None or not asked.namespace:
            return True
        if asked.kind is _NAMESPACES:
            return webhook.of_namespaces(_labels(values if values is not None else before))
        if self._namespace is None:
            self._namespace = await self._admission.labels_of_namespace(asked.namespace)
        return webhook.of_namespaces(self._namespace)

    def _reviewed(self, values: Mapping[str, Any] | None) -> ReviewedObject:
        return ReviewedObject(self._admission.converter, self._asked, None, values)

    async def _prepared(self, new: Any, old: Any) -> tuple[ReviewedObject, ReviewedObject]:
        """Prepare the new and the stored object for webhooks and policies."""
        prepare = partial(ReviewedObject.of, self._admission.converter, self._asked)
        if self._old.message is not old:
            self._old = await prepare(old)
        return await prepare(new), self._old

    def _about(self, obj: Any) -> AdmissionRequest:
        meta, is_namespace = obj.metadata, self._asked.kind is _NAMESPACES
        return _named(self._asked, meta.name if is_namespace else meta.namespace, meta.name)


def _named(asked: AdmissionRequest, namespace: str, name: str) -> AdmissionRequest:
    return dataclasses.replace(asked, namespace=namespace, name=name)


def _labels(values: Mapping[str, Any]) -> Mapping[str, str]:
    return (values.get("metadata") or {}).get("labels") or {}


def _internal(text: str) -> ApiError:
    return ApiError(Code.INTERNAL, f"Internal error occurred: {text}", reason="InternalError")
