"""Report type errors in the status of ValidatingAdmissionPolicies. These warnings do not affect admission.

As in Kubernetes, each generation of a policy is checked once, and wildcards and subresources in its rules are ignored.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Final

from controlplane.api.extensions.custom_resources import kinds_of
from controlplane.api.kind import Kind
from controlplane.api.registry import BUILT_IN
from controlplane.controllers.base import Controller, Environment
from controlplane.kube.encoding.messages import as_unstructured, read_message
from controlplane.kube.encoding.schema import Schema, published
from controlplane.kube.errors import NotFoundError
from controlplane.kube.kinds import DEFINITIONS, info_of
from controlplane.pb.k8s.admissionregistration_v1_pb2 import TypeChecking, ValidatingAdmissionPolicy

__all__ = ["PolicyStatus"]

_POLICIES: Final = info_of(ValidatingAdmissionPolicy)
#: A policy is checked against at most this many kinds.
_KINDS_MAX: Final = 10


class PolicyStatus(Controller):
    name = "validatingadmissionpolicy-status"

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._definitions = env.caches.of(DEFINITIONS.as_type)
        self._policies = env.caches.of(_POLICIES.as_type)
        self.enqueue_changes(self._policies)

    def keys(self) -> Iterable[str]:
        return [one.metadata.name for one in self._policies.list()]

    async def reconcile(self, key: str) -> float | None:
        if (stored := self._policies.get(key)) is None:
            return None
        policy = read_message(stored, ValidatingAdmissionPolicy)[0]
        if policy.status.observedGeneration >= policy.metadata.generation:
            return None
        from controlplane.api.extensions.admission_policy import type_warnings  # a slow import: CEL

        schemas = {f"{one.group}/{one.version}, Kind={one.kind}": _schema(one) for one in self._matched(policy)}
        warnings = type_warnings(policy, schemas, self._params(policy))
        policy.status.typeChecking.CopyFrom(TypeChecking(expressionWarnings=warnings))
        policy.status.observedGeneration = policy.metadata.generation
        with suppress(NotFoundError):
            await self.env.client.update_status(as_unstructured(policy, _POLICIES.api_version))
        return None

    def _matched(self, policy: ValidatingAdmissionPolicy) -> Iterator[Kind]:
        served: dict[str, list[str]] = {}
        for row in self.env.kinds.all():
            resource, _, group = row.qualified.partition(".")
            served.setdefault(resource, []).append(group)
        rules = (one.ruleWithOperations.rule for one in policy.spec.matchConstraints.resourceRules)
        named = (
            (f"{resource}.{group}".rstrip("."), rule.apiVersions)
            for rule in rules
            for resource in sorted(served.keys() & rule.resources)
            for group in served[resource]
            if group in rule.apiGroups
        )
        kinds = (
            kind
            for name, versions in islice(named, _KINDS_MAX)
            for kind in self._versions(name)
            if kind.version in versions
        )
        return islice(kinds, _KINDS_MAX)

    def _params(self, policy: ValidatingAdmissionPolicy) -> Schema | None:
        wanted = policy.spec.paramKind
        kinds = (
            one for row in self.env.kinds.all() if row.kind == wanted.kind for one in self._versions(row.qualified)
        )
        return next((_schema(kind) for kind in kinds if kind.api_version == wanted.apiVersion), None)

    def _versions(self, qualified: str) -> Iterable[Kind]:
        definition = self._definitions.get(qualified)
        return [one for one in BUILT_IN if one.qualified == qualified] if definition is None else kinds_of(definition)


def _schema(kind: Kind) -> Schema | None:
    return published(kind.api_version, kind.kind) if kind.schema is None else kind.schema()
