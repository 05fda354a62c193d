"""Admission steps that only tests get: those that kube-apiserver's flags ask for, and its differences from us."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from controlplane.api.access.gate import attributes_of
from controlplane.api.admission.step import Step, Write
from controlplane.api.kind import invalid
from controlplane.api.ownership.fields import schema_errors
from controlplane.api.ownership.go_values import go_values
from controlplane.api.server import ApiServer
from controlplane.base.errors import Code
from controlplane.kube.encoding.schema import Schema
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.encoding.values import at, items_at
from controlplane.kube.errors import ApiError
from controlplane.kube.field_errors import FieldErrors
from controlplane.pb.quarterdeck.v1.api_pb2 import GetRequest

__all__ = ["OPTIONAL_PLUGINS", "PluginSettings", "add_plugins"]

OPTIONAL_PLUGINS: Final = ("AlwaysPullImages", "DenyServiceExternalIPs", "OwnerReferencesPermissionEnforcement")

_TEMPLATE: Final = ("spec", "template", "spec")
#: Where the objects of each resource have the spec of a pod.
_POD_SPECS: Final = {
    "pods": ("spec",),
    "podtemplates": ("template", "spec"),
    "cronjobs.batch": ("spec", "jobTemplate", *_TEMPLATE),
    **dict.fromkeys(("replicationcontrollers", "jobs.batch", "daemonsets.apps"), _TEMPLATE),
    **dict.fromkeys(("deployments.apps", "replicasets.apps", "statefulsets.apps"), _TEMPLATE),
}
_NOT_IN_SCHEMAS: Final = ("apiVersion", "kind", "metadata")
_POD_WRITES: Final = ("CREATE,UPDATE pods", "UPDATE pods/ephemeralcontainers")


@dataclass(frozen=True, slots=True)
class PluginSettings:
    """The flags that concern admission.

    Attributes:
        enabled: names from :data:`OPTIONAL_PLUGINS`.
        disabled: names of the plugins that every cluster has.
        not_ready_s, unreachable_s: how long a new pod tolerates a node in that state.
    """

    enabled: frozenset[str]
    disabled: frozenset[str]
    allows_privileged: bool
    not_ready_s: int
    unreachable_s: int


def add_plugins(api: ApiServer, settings: PluginSettings) -> None:
    """Add the steps that the settings ask for to the admission chain."""
    optional = (
        Step("AlwaysPullImages", mutate=dict.fromkeys(_POD_WRITES, _always_pull)),
        Step("DenyServiceExternalIPs", validate={"CREATE,UPDATE services": _deny_external_ips}),
        Step("OwnerReferencesPermissionEnforcement", validate={"CREATE,UPDATE */*": partial(_check_owners, api)}),
    )
    for step in optional:
        if step.plugin in settings.enabled:
            api.chain.plug_in(step)
    if "DefaultTolerationSeconds" not in settings.disabled:
        api.chain.plug_in(Step("DefaultTolerationSeconds", mutate={"CREATE,UPDATE pods": partial(_tolerate, settings)}))
    api.chain.plug_in(Step("older-versions", validate={"UPDATE */*": partial(_fit_older_versions, api)}))
    if not settings.allows_privileged:
        writes = (*(f"CREATE,UPDATE {resource}" for resource in _POD_SPECS), _POD_WRITES[1])
        api.chain.plug_in(Step("allow-privileged", validate=dict.fromkeys(writes, _refuse_privileged)))


async def _tolerate(settings: PluginSettings, write: Write) -> None:
    """Add Kubernetes' default tolerations. In our clusters, some pods leave an unreachable node at once."""
    spec = write.new.spec
    tolerated = {one.key for one in spec.tolerations if one.effect in ("", "NoExecute")}
    for state, seconds in (("not-ready", settings.not_ready_s), ("unreachable", settings.unreachable_s)):
        if tolerated.isdisjoint(("", key := f"node.kubernetes.io/{state}")):
            spec.tolerations.add(key=key, operator="Exists", effect="NoExecute", tolerationSeconds=seconds)


async def _fit_older_versions(api: ApiServer, write: Write) -> None:
    """Refuse an apply to a custom object whose fields are unknown in a version that one of its managers has used.

    This is a defect of Kubernetes, which compares the object in each such version without pruning it. Our clusters
    accept the apply, but an operator will meet the defect in production, and some suites test their way around it.
    """
    kind = write.kind
    if not write.is_apply or not kind.is_custom or kind.conversion is not None:
        return
    used = {one.apiVersion for one in write.old.metadata.managedFields} - {kind.api_version}
    if not used:
        return
    definition = await api.stored(GetRequest(resource="customresourcedefinitions", name=kind.qualified))
    for version in items_at(fields_of(definition.message()), "spec", "versions"):  # also those that are not served
        if (name := f"{kind.group}/{version['name']}") in used:
            schema = Schema(at(version, "schema", "openAPIV3Schema") or {})
            for obj in (write.old, write.new):
                content = {key: value for key, value in go_values(obj).items() if key not in _NOT_IN_SCHEMAS}
                for error in schema_errors(content, schema):
                    text = f"failed to convert merged object at version {name}: {error}"
                    raise ApiError(Code.INTERNAL, text, reason="InternalError")


def _containers(pod: Any) -> Iterator[Any]:
    yield from (*pod.spec.initContainers, *pod.spec.containers)
    yield from (one.ephemeralContainerCommon for one in pod.spec.ephemeralContainers)


async def _always_pull(write: Write) -> None:
    """Set the pull policy of all containers, unless an update brings no new image."""
    known = set() if write.old is None else {one.image for one in _containers(write.old)}
    if write.old is None or any(one.image not in known for one in _containers(write.new)):
        for container in _containers(write.new):
            container.imagePullPolicy = "Always"


async def _deny_external_ips(write: Write) -> None:
    if not set(write.new.spec.externalIPs) <= set(() if write.old is None else write.old.spec.externalIPs):
        raise write.forbidden("Use of external IPs is denied by admission control")


async def _refuse_privileged(write: Write) -> None:
    values = fields_of(write.new)
    path, faults = _POD_SPECS[write.kind.qualified], FieldErrors()
    for group in ("containers", "initContainers", "ephemeralContainers"):
        for index, container in enumerate(items_at(values, *path, group)):
            if at(container, "securityContext", "privileged"):
                field = f"{'.'.join(path)}.{group}[{index}].securityContext.privileged"
                faults.forbidden(field, "disallowed by cluster policy")
    if faults.causes:
        raise invalid(write.kind, write.new.metadata.name, faults)


async def _check_owners(api: ApiServer, write: Write) -> None:
    """Only a caller who may delete an object may change its owners. To block the deletion of an owner, the caller must
    be allowed to update the owner's finalizers."""
    meta, caller = write.new.metadata, write.request.caller
    before = [] if write.old is None else list(write.old.metadata.ownerReferences)
    is_pod_status = (write.kind.qualified, write.subresource) == ("pods", "status")
    if not caller.limited or is_pod_status or list(meta.ownerReferences) == before:
        return
    deletion = attributes_of(write.kind, "delete", meta.namespace, meta.name, write.subresource)
    if write.old is not None and not await api.access.why(caller.user, deletion):
        raise write.forbidden("cannot set an ownerRef on a resource you can't delete")
    blocked = {one.uid for one in before if one.blockOwnerDeletion}
    for owner in meta.ownerReferences:
        if not owner.blockOwnerDeletion or owner.uid in blocked:
            continue
        name = owner.apiVersion.rpartition("/")[0], owner.kind
        kind = next((one for one in api.served_kinds if (one.group, one.kind) == name), None)
        if kind is None:
            raise write.forbidden(f"cannot set blockOwnerDeletion: there is no kind {owner.kind} in {owner.apiVersion}")
        if not await api.access.why(
            caller.user, attributes_of(kind, "update", meta.namespace, owner.name, "finalizers")
        ):
            raise write.forbidden(
                "cannot set blockOwnerDeletion if an ownerReference refers to a resource you can't set finalizers on"
            )
