"""The admission chain: all steps of a write, in the order of kube-apiserver's plugins.

A write passes the mutating actions of all steps, then the validation of its kind, then the validating actions, and at
last its quotas. To add a step, add a row to :meth:`AdmissionChain._all_steps`.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any, Final

from controlplane.api.access.gate import Access
from controlplane.api.admission import device_access, simple_steps
from controlplane.api.admission.claims import (
    PROTECTION_FINALIZERS,
    check_growth,
    grows,
    protect_storage,
    set_default_class,
)
from controlplane.api.admission.definition_names import DEFINITIONS, check_kind_is_free
from controlplane.api.admission.earlier_rules import EarlierRules
from controlplane.api.admission.external_ips import check_external_ips
from controlplane.api.admission.ingress_classes import IngressClasses, protect_on_old_agents
from controlplane.api.admission.namespace_lifecycle import require_open_namespace
from controlplane.api.admission.newcomers import GRANTING, Newcomers
from controlplane.api.admission.pod_account import PodAccounts
from controlplane.api.admission.pod_security import PodSecurity
from controlplane.api.admission.priorities import PodPriorities
from controlplane.api.admission.quotas import NamespaceLimits, QuotaCharge
from controlplane.api.admission.resize_capacity import check_node_capacity
from controlplane.api.admission.runtime_classes import RuntimeClasses
from controlplane.api.admission.step import Action, Step, Write
from controlplane.api.admission.token_secrets import TokenSecrets
from controlplane.api.kind import Kind
from controlplane.api.kinds import ServedKinds
from controlplane.api.signing_requests import SIGNING_REQUESTS, sign
from controlplane.api.stored.objects import ObjectStore
from controlplane.base.clock import Clock
from controlplane.base.rand import Rand

__all__ = ["AdmissionChain"]

_CLAIMS: Final = "persistentvolumeclaims"
_CERTIFICATES: Final = "certificates.k8s.io"
#: The updates that can increase what an object takes from a quota, by resource and subresource.
_CHARGED_UPDATES: Final = frozenset(
    {("pods", ""), ("pods", "resize"), ("services", ""), (_CLAIMS, ""), (_CLAIMS, "status")}
)
#: The writes that can give somebody access.
_GRANTS: Final = (*(f"CREATE,UPDATE {kind.qualified}" for kind in GRANTING), f"UPDATE {SIGNING_REQUESTS}/*")

_CACHED_MAX: Final = 2_000


class AdmissionChain:
    """The admission steps of one replica. ``disabled`` names the plugins that do not run."""

    def __init__(
        self,
        store: ObjectStore,
        kinds: ServedKinds,
        access: Access,
        clock: Clock,
        rand: Rand,
        disabled: Collection[str] = (),
        local_folder: Path | None = None,
    ) -> None:
        self._store, self._kinds, self._access = store, kinds, access
        self.earlier_rules = EarlierRules(store, kinds)
        self.limits = NamespaceLimits(store, kinds.of_resource("limitranges"), kinds.of_resource("resourcequotas"))
        self.priorities = PodPriorities(store, kinds.of_resource("priorityclasses"), self.earlier_rules)
        self.ingress_classes = IngressClasses(store, kinds.of_resource("ingressclasses"))
        # Without certificates, every caller is an administrator and could set the label.
        has_default = access.certificates and "DefaultPodSecurity" not in disabled
        self.newcomers = Newcomers(store, access, local_folder if has_default else None)
        access.tokens.before_handing_out = self.newcomers.notice_token
        is_enforced = has_default and "PodSecurity" not in disabled
        self.pod_security = PodSecurity(store, access, self.newcomers if is_enforced else None)
        self.steps = tuple(step for step in self._all_steps(clock, rand) if step.plugin not in disabled)
        self._has_quotas = "ResourceQuota" not in disabled
        #: (operation, resource, subresource) → the mutating and the validating actions.
        self._actions: dict[tuple[str, str, str], tuple[tuple[Action, ...], tuple[Action, ...]]] = {}

    def _all_steps(self, clock: Clock, rand: Rand) -> tuple[Step, ...]:
        store, access, limits = self._store, self._access, self.limits
        accounts = PodAccounts(store, clock, rand, tls=access.certificates)
        runtimes = RuntimeClasses(store, self._kinds.of_resource("runtimeclasses"), self.earlier_rules)
        tokens = TokenSecrets(store, access.tokens)

        def permission(verb: str, *writes: str) -> dict[str, Action]:
            return dict.fromkeys(writes, lambda w: access.check_signer(w.request, w.kind, w.new, w.old, verb))

        return (
            Step("NamespaceLifecycle", mutate={"CREATE *": partial(require_open_namespace, store)}),
            Step(
                "LimitRanger",
                mutate={"CREATE pods": lambda write: limits.complete(write.new)},
                validate=dict.fromkeys(
                    ("CREATE pods", "UPDATE pods/resize", f"CREATE,UPDATE {_CLAIMS}"), self._check_limit_ranges
                ),
            ),
            Step("ServiceAccount", mutate={"CREATE pods": accounts.admit}),
            Step("NodeRestriction", validate={"CREATE,UPDATE,DELETE */*": self._restrict_node}),
            Step("TaintNodesByCondition", mutate={"CREATE nodes": simple_steps.taint_new_node}),
            Step(
                "PodSecurity",
                validate=dict.fromkeys(
                    ("CREATE,UPDATE *", "UPDATE pods/ephemeralcontainers", "UPDATE pods/status", "UPDATE namespaces/*"),
                    self.pod_security.admit,
                ),
            ),
            Step(
                "Priority",
                mutate={"CREATE pods": self.priorities.complete},
                validate={"CREATE,UPDATE priorityclasses.scheduling.k8s.io": self.priorities.check_single_default},
            ),
            Step("DefaultTolerationSeconds", mutate={"CREATE pods": simple_steps.tolerate_failed_nodes}),
            Step("DefaultStorageClass", mutate={f"CREATE {_CLAIMS}": partial(set_default_class, store)}),
            Step(
                "StorageObjectInUseProtection",
                mutate={f"CREATE {resource}": protect_storage for resource in PROTECTION_FINALIZERS},
            ),
            Step("PersistentVolumeClaimResize", validate={f"UPDATE {_CLAIMS}": partial(check_growth, store)}),
            Step("RuntimeClass", mutate={"CREATE pods": runtimes.complete}),
            Step("CertificateApproval", validate=permission("approve", f"UPDATE {SIGNING_REQUESTS}/*")),
            Step(
                "CertificateSigning",
                validate=permission(
                    "sign", f"UPDATE {SIGNING_REQUESTS}/*", f"UPDATE podcertificaterequests.{_CERTIFICATES}/*"
                ),
            ),
            Step(
                "ClusterTrustBundleAttest",
                validate=permission("attest", f"CREATE,UPDATE clustertrustbundles.{_CERTIFICATES}"),
            ),
            Step(
                "CertificateSubjectRestriction",
                validate={f"CREATE {SIGNING_REQUESTS}": simple_steps.refuse_master_certificates},
            ),
            Step(
                "DefaultIngressClass",
                mutate={"CREATE ingresses.networking.k8s.io": lambda write: self.ingress_classes.complete(write.new)},
            ),
            Step("PodResizeValidator", validate={"UPDATE pods/resize": partial(check_node_capacity, store)}),
            # MutatingAdmissionPolicy and MutatingAdmissionWebhook, which may call each other again; see ``reviews``.
            Step("", mutate={"CREATE,UPDATE,DELETE */*": self._ask_mutating_reviewers}),
            # Kubernetes does the following outside of admission. Webhooks must not change the results.
            Step("", mutate={f"CREATE {SIGNING_REQUESTS}": _name_requester}),
            Step("", mutate={"CREATE,UPDATE secrets": lambda write: tokens.complete(write.new, write.old)}),
            Step(
                "",
                mutate={"CREATE,UPDATE ingressclasses.networking.k8s.io": protect_on_old_agents},
                validate={"CREATE,UPDATE ingresses.networking.k8s.io": self.ingress_classes.warn_of_restriction},
            ),
            Step("", validate=dict.fromkeys(device_access.WRITES, partial(device_access.check_admin_access, store))),
            Step("", validate={f"CREATE {DEFINITIONS.qualified}": partial(check_kind_is_free, store, self._kinds)}),
            Step("", validate={"CREATE,UPDATE */*": lambda w: access.admit(w.request, w.kind, w.new, w.old)}),
            # ValidatingAdmissionPolicy and ValidatingAdmissionWebhook.
            Step("", validate={"CREATE,UPDATE,DELETE */*": _ask_validating_reviewers}),
            Step(
                "DefaultPodSecurity",
                mutate={"CREATE,UPDATE,DELETE */*": lambda write: self.newcomers.notice_caller(write.request)},
                validate={
                    **dict.fromkeys(_GRANTS, self.newcomers.notice_write),
                    "CREATE,UPDATE services": partial(check_external_ips, access, self.newcomers),
                },
            ),
            Step("ResourceQuota"),  # a part of the transaction: see ``charge``
        )

    def plug_in(self, step: Step) -> None:
        """Replace the step of the same plugin, or else add a step before the webhooks. Call this before any write."""
        names = [one.plugin for one in self.steps]
        at = names.index(step.plugin if step.plugin in names else "")
        self.steps = (*self.steps[:at], step, *self.steps[at + (step.plugin in names) :])

    async def mutate(self, write: Write) -> None:
        """Run the mutating actions. Raises ApiError."""
        for action in self._actions_of(write)[0]:
            await action(write)

    async def validate(self, write: Write) -> None:
        """Run the validating actions. Raises ApiError."""
        for action in self._actions_of(write)[1]:
            await action(write)

    def quota_turn(self, kind: Kind, namespace: str) -> AbstractAsyncContextManager[None]:
        """Hold the lock of a namespace with quotas from :meth:`charge` until the transaction has ended."""
        return self.limits.turn(kind, namespace) if self._has_quotas else nullcontext()

    async def charge(self, write: Write) -> QuotaCharge:
        """Charge a write to the quotas of its namespace. Raises ApiError: Forbidden."""
        is_charged = write.operation == "CREATE" or (
            write.operation == "UPDATE" and (write.kind.qualified, write.subresource) in _CHARGED_UPDATES
        )
        if not is_charged or not self._has_quotas:
            return QuotaCharge()
        return await self.limits.charge(write)

    def _actions_of(self, write: Write) -> tuple[tuple[Action, ...], tuple[Action, ...]]:
        key = write.operation, write.kind.qualified, write.subresource
        found = self._actions.get(key)
        if found is None:
            if len(self._actions) >= _CACHED_MAX:  # custom kinds come and go
                self._actions.clear()
            mutating = _matching((step.mutate for step in self.steps), *key)
            found = self._actions[key] = mutating, _matching((step.validate for step in self.steps), *key)
        return found

    async def _ask_mutating_reviewers(self, write: Write) -> None:
        if write.review is None:
            return
        if write.operation == "DELETE":
            await write.review.mutated(None, write.old)
            return

        async def complete(obj: Any) -> None:
            """Run the earlier steps again, so that an injected container gets the pod's token and resources too."""
            actions, again = self._actions_of(write)[0], dataclasses.replace(write, new=obj)
            for action in actions[: actions.index(self._ask_mutating_reviewers)]:
                await action(again)

        write.new = await write.review.mutated(write.new, write.old, complete if write.old is None else None)

    async def _check_limit_ranges(self, write: Write) -> None:
        if write.old is None or write.subresource or grows(write):
            await self.limits.check(write)

    async def _restrict_node(self, write: Write) -> None:
        self._access.restrict_node(write.request, write.kind, write.new, write.old)
        if write.old is None and (write.kind.group, write.kind.resource) == (_CERTIFICATES, "podcertificaterequests"):
            await self._access.restrict_certificate_request(write.request, write.kind, write.new)


async def _name_requester(write: Write) -> None:
    sign(write.new, write.request.caller.user)


async def _ask_validating_reviewers(write: Write) -> None:
    if write.review is not None:
        await write.review.validated(None if write.operation == "DELETE" else write.new, write.old)


def _matching(
    tables: Iterable[Mapping[str, Action]], operation: str, resource: str, subresource: str
) -> tuple[Action, ...]:
    """Return the actions whose keys match a write; see :class:`Step`."""
    resources = ("*/*", f"{resource}/*", f"{resource}/{subresource}") if subresource else ("*/*", "*", resource)
    rules = ((key.split(), action) for table in tables for key, action in table.items())
    return tuple(action for (operations, named), action in rules if operation in operations and named in resources)
