"""Updates the admission webhooks and policies that a replica calls when their configurations in the store change.

Every replica does this independently. Until its informers have their first lists, a write lists the configurations
first. So no write can skip admission because its replica has only just started.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator, Sequence

from controlplane.api.admission.reviews import Admission
from controlplane.api.extensions.admission_match import GROUP, Webhook, webhook_of, webhooks_of
from controlplane.base.event_loop.cancellation import shared_task, shielded
from controlplane.client.interface import ApiClient
from controlplane.client.shared import SharedInformers
from controlplane.kube.kinds import KindInfo
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["WebhookConfigurations"]

log = logging.getLogger("quarterdeck.admission")

_KINDS = tuple(
    KindInfo(Unstructured, kind, f"{GROUP}/v1", resource, "unstructured", False)
    for kind, resource in (
        ("MutatingWebhookConfiguration", "mutatingwebhookconfigurations"),
        ("ValidatingWebhookConfiguration", "validatingwebhookconfigurations"),
        ("ValidatingAdmissionPolicy", "validatingadmissionpolicies"),
        ("ValidatingAdmissionPolicyBinding", "validatingadmissionpolicybindings"),
        ("MutatingAdmissionPolicy", "mutatingadmissionpolicies"),
        ("MutatingAdmissionPolicyBinding", "mutatingadmissionpolicybindings"),
    )
)


class WebhookConfigurations:
    """The webhooks and policies of one replica."""

    def __init__(self, admission: Admission, client: ApiClient, informers: SharedInformers) -> None:
        self._admission = admission
        self._client = client
        self._informers = [informers.of(kind.as_type) for kind in _KINDS]
        #: The objects of each kind. Until the informer has its first list, these are from :meth:`_list`.
        self._known: list[Sequence[Unstructured]] = [()] * len(_KINDS)
        self._changes_wait = False
        self._looking: asyncio.Task[None] | None = None
        admission.look = self.look
        for informer in self._informers:
            informer.on_change(self._changed)

    async def look(self) -> None:
        """List the configurations. Concurrent writes share one list, and continue when it is complete."""
        if self._looking is None:
            self._looking = shared_task(self._list())
        await shielded(self._looking)

    async def _list(self) -> None:
        try:
            pages = await asyncio.gather(*(self._client.list(kind.as_type) for kind in _KINDS))
        finally:
            self._looking = None
        self._known = [page.items for page in pages]
        self._serve()
        self._admission.look = None

    def _changed(self, _old: Unstructured | None, _new: Unstructured | None) -> None:
        """Schedule an update. The first list causes many changes at once, which are handled together."""
        if not self._changes_wait:
            self._changes_wait = True
            asyncio.get_running_loop().call_soon(self._follow_changes)

    def _follow_changes(self) -> None:
        self._changes_wait = False
        self._serve()

    def _serve(self) -> None:
        for number, informer in enumerate(self._informers):
            if informer.synced.is_set():
                self._known[number] = informer.list()
        mutating, validating, policies, bindings, mutating_policies, mutating_bindings = self._known
        self._admission.policies.set(policies, bindings)
        self._admission.policies.set_mutating(mutating_policies, mutating_bindings)
        self._admission.set(_webhooks(mutating, mutates=True), _webhooks(validating, mutates=False))


def _webhooks(configurations: Sequence[Unstructured], *, mutates: bool) -> Iterator[Webhook]:
    """Yield the webhooks in Kubernetes' order, by the names of their configurations."""
    for one in sorted(configurations, key=lambda one: one.metadata.name):
        for said in webhooks_of(one):
            try:
                yield webhook_of(said, mutates=mutates)
            except (AttributeError, KeyError, StopIteration, TypeError, ValueError) as error:
                # Only configurations that were written without the API, for example with etcdctl, can be invalid.
                log.error("event=unusable_webhook configuration=%s reason=%r", one.metadata.name, error)
