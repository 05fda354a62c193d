"""Checks the manifests of an application, and adapts those parts that only the user's real cluster could serve."""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from google.protobuf.message_factory import GetMessageClass

from chaos.app.exports import is_derived, is_exported, strip_assigned
from chaos.app.hooks import events_of, is_deleted_after_success, stages_of
from chaos.cluster.target import WorkloadName
from controlplane.base.errors import ConfigError
from controlplane.base.formats.wording import some_of
from controlplane.kube.encoding.envelope import message_of
from controlplane.kube.encoding.jsonpb import MessageReader
from controlplane.kube.encoding.values import at
from controlplane.kube.ingress_annotations import REDIRECT, restriction_of, restriction_of_backend
from controlplane.kube.ingresses import OLD_CLASS
from controlplane.kube.load_balancers import SOURCE_RANGES
from controlplane.kube.volumes import LOCAL_PROVISIONER

__all__ = [
    "CERT_MANAGER",
    "DEFINITION",
    "GATEWAY_API",
    "Application",
    "Manifest",
    "application_of",
    "items",
    "key_of",
    "name_of",
    "namespace_of",
    "some",
]

Manifest = dict[str, Any]

_WORKLOADS: Final = ("Deployment", "StatefulSet", "DaemonSet")
GATEWAY_API, CERT_MANAGER = "gateway.networking.k8s.io", "cert-manager.io"
DEFINITION: Final = "CustomResourceDefinition"
#: Objects are applied in the order of these groups. Other built-in kinds come after the first group.
_FIRST: Final = (DEFINITION, "Namespace")
_WITH_PODS: Final = (*_WORKLOADS, "ReplicaSet", "ReplicationController", "Job", "CronJob", "Pod")
_WEBHOOKS: Final = ("MutatingWebhookConfiguration", "ValidatingWebhookConfiguration")
#: Kubernetes uses this many characters of ``generateName``.
_PREFIX_MAX: Final = 58
_LOCAL_CLASS: Final = "local"
_HOST_IMAGE: Final = "host"
#: The API refuses these fields in a Service that is not a LoadBalancer.
_LOAD_BALANCER_FIELDS: Final = (
    "allocateLoadBalancerNodePorts", "healthCheckNodePort", "loadBalancerClass", "loadBalancerSourceRanges",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Application:
    """The objects of an application.

    Attributes:
        objects: each object with its file, in the order in which they are applied. Every object names a namespace,
            which the server ignores for kinds without one.
        notes: sentences about objects that were changed or left out.
        undefined: the custom resources that are not applied, because nothing defines their kinds.
        without_namespace: the keys of the objects whose files name no namespace.
        generated: the number of pods of each workload that only the running application shows, such as an operator's.
        has_live_secrets: a Secret was exported from a cluster.
    """

    objects: tuple[tuple[str, Manifest], ...]
    notes: tuple[str, ...] = ()
    undefined: tuple[Manifest, ...] = ()
    without_namespace: frozenset[str] = frozenset()
    generated: Mapping[WorkloadName, int] = dataclasses.field(default_factory=dict)
    has_live_secrets: bool = False

    @property
    def lasting(self) -> Application:
        """The application without the hooks that are deleted after their success."""
        return replace(self, objects=tuple(each for each in self.objects if not is_deleted_after_success(each[1])))

    @property
    def custom(self) -> list[Manifest]:
        """The custom resources that are applied."""
        return [one for _, one in self.objects if not _is_built_in(one)]

    @property
    def may_generate(self) -> bool:
        """Whether the running application may have other workloads than :attr:`workloads`."""
        return bool(self.custom or self.of_kind("ReplicaSet", "ReplicationController"))

    def of_custom_kind(self, group: str, kind: str) -> list[Manifest]:
        """Return the objects of a custom kind, whether they are applied or not."""
        return [one for one in (*self.custom, *self.undefined) if (_group(one), one["kind"]) == (group, kind)]

    def of_kind(self, *kinds: str) -> list[Manifest]:
        """Return the objects of these built-in kinds."""
        return [one for _, one in self.objects if one["kind"] in kinds and _is_built_in(one)]

    @property
    def workloads(self) -> dict[WorkloadName, Manifest]:
        """The Deployments, StatefulSets and DaemonSets, except those that are scaled to zero."""
        found = (one for one in self.of_kind(*_WORKLOADS) if at(one, "spec", "replicas") != 0)
        return {WorkloadName(namespace_of(one), one["kind"], name_of(one)): one for one in found}

    @property
    def namespaces(self) -> list[str]:
        """The namespaces that the objects name."""
        return sorted({namespace_of(one) for _, one in self.objects})

    @property
    def pod_specs(self) -> list[Any]:
        """The specs of all pods and pod templates. That of an incomplete object is None."""
        return [_pod_spec(one) for one in self.of_kind(*_WITH_PODS)]

    @property
    def images(self) -> list[str]:
        """The images of all containers, except ``host``."""
        fields = ("initContainers", "containers")
        containers = [one for spec in self.pod_specs for field in fields for one in items(spec, field)]
        return sorted({one["image"] for one in containers if one.get("image")} - {_HOST_IMAGE})


def name_of(manifest: Manifest) -> str:
    """Return the name of an object."""
    return str(at(manifest, "metadata", "name"))


def namespace_of(manifest: Manifest) -> str:
    """Return the namespace of an object."""
    return str(at(manifest, "metadata", "namespace"))


def items(values: Any, *path: str) -> list[Any]:
    """Return the entries of the list at a path of fields, without null entries. Another type has no entries."""
    return [one for one in found if one is not None] if isinstance(found := at(values, *path), list) else []


def key_of(manifest: Manifest) -> str:
    """Return ``NAMESPACE/KIND/NAME`` of an object, as causes name it."""
    return str(WorkloadName(namespace_of(manifest), manifest["kind"], name_of(manifest)))


def some(names: Sequence[str]) -> str:
    """Join the first three names, and count the others."""
    return some_of(names, 3)


def application_of(
    found: Sequence[tuple[str, Manifest]],
    namespace: str,
    definitions: Sequence[Manifest] = (),
    *,
    needs_pods: bool = True,
) -> Application:
    """Check, order and adapt the objects. ``namespace`` is for those that name none, and ``definitions`` are the
    CustomResourceDefinitions of the prerequisites.

    Raises:
        ConfigError: an object is invalid, or nothing can have pods although the application ``needs_pods``.
    """
    objects = [(file, copy.deepcopy(one)) for file, one in found]
    for number, (_, one) in enumerate(objects, 1):
        if isinstance(prefix := at(one, "metadata", "generateName"), str) and not at(one, "metadata", "name"):
            one["metadata"]["name"] = f"{prefix[:_PREFIX_MAX]}{number:05}"  # only a named object can be applied
    if unnamed := [file for file, one in objects if not _is_named(one)]:
        raise ConfigError(
            "\n".join(f"{one}: every manifest needs apiVersion, kind and metadata.name" for one in unnamed)
        )
    implicit = [one for _, one in objects if not one["metadata"].get("namespace")]
    for one in implicit:
        one["metadata"]["namespace"] = namespace
    definitions = [*definitions, *Application(tuple(objects)).of_kind(DEFINITION)]
    defined = [(at(one, "spec", "group"), at(one, "spec", "names", "kind")) for one in definitions]
    undefined = [one for _, one in objects if not _is_built_in(one) and (_group(one), one["kind"]) not in defined]
    notes: list[str] = []
    objects = _installed([(file, one) for file, one in objects if one not in undefined], notes)
    if faults := [f"{file}: {fault}" for file, one in objects for fault in _faults_of(one)]:
        raise ConfigError("\n".join(faults))
    if lost := [f"{one['kind']} {name_of(one)}" for one in undefined if _group(one) not in (GATEWAY_API, CERT_MANAGER)]:
        notes.append(f"objects of undefined kinds were left out: {some(lost)}; --install can add their operator")
    given = Application(
        tuple(sorted(objects, key=lambda each: _rank(each[1]))), (), tuple(undefined), frozenset(map(key_of, implicit))
    )
    if needs_pods and not (given.workloads or given.may_generate):
        what = "the manifests have no Deployment, StatefulSet or DaemonSet with pods, so nothing can fail"
        raise ConfigError("\n".join([what, *notes]))
    idle = [one for one in given.of_kind(*_WORKLOADS) if at(one, "spec", "replicas") == 0]
    notes += [f"{one['kind']} {name_of(one)} was not tested: it has 0 replicas" for one in idle]
    notes += [*_use_local_storage(given), *_use_built_in_ingress(given)]
    _drop_load_balancers(given)
    has_live_secrets = any(one["kind"] == "Secret" and is_exported(one) for _, one in found)
    return replace(given, notes=tuple(dict.fromkeys(notes)), has_live_secrets=has_live_secrets)


def _installed(objects: Sequence[tuple[str, Manifest]], notes: list[str]) -> list[tuple[str, Manifest]]:
    """Return one copy of each object that an installation applies. Add sentences about the others to ``notes``."""
    applied = {(one["kind"], name_of(one)) for _, one in objects if not (is_exported(one) and is_derived(one, ()))}
    kept: dict[object, tuple[str, Manifest]] = {}
    hooks, derived = [], []
    for file, one in objects:
        shown = f"{one['kind']} {name_of(one)}"
        if not stages_of(one):
            hooks.append(f"{shown} ({', '.join(events_of(one))})")
        elif is_exported(one) and is_derived(one, applied):
            derived.append(shown)
        else:
            if is_exported(one):
                strip_assigned(one, applied)
            key = (_group(one), key_of(one), stages_of(one))
            if key in kept and kept[key][1] != one:
                notes.append(f"{shown} differs in {kept[key][0]} and {file}; the last copy was used")
            kept[key] = file, one
    notes += [f"hooks that an installation does not run were left out: {some(hooks)}"] * bool(hooks)
    notes += [f"exported objects that the cluster or their owners must create were left out: {some(derived)}"] * bool(
        derived
    )
    return list(kept.values())


def _is_named(manifest: Manifest) -> bool:
    names = manifest.get("apiVersion"), manifest.get("kind"), at(manifest, "metadata", "name")
    return all(isinstance(one, str) and one for one in names)


def _faults_of(manifest: Manifest) -> Iterator[str]:
    """Yield the errors that need no server: unknown built-in kinds, unknown fields and wrong types."""
    version, kind, name = manifest["apiVersion"], manifest["kind"], name_of(manifest)
    if (descriptor := message_of(version, kind)) is not None:
        reader = MessageReader()
        fields = {field: value for field, value in manifest.items() if field not in ("apiVersion", "kind")}
        reader.read(fields, GetMessageClass(descriptor)())
        yield from (f'{kind} "{name}": {fault.field}: {fault.message}' for fault in reader.faults)
    elif "." not in _group(manifest):
        yield f'{kind} "{name}": the API version {version} has no such kind'


def _group(manifest: Manifest) -> str:
    return str(manifest["apiVersion"]).rpartition("/")[0]


def _is_built_in(manifest: Manifest) -> bool:
    group = _group(manifest)
    return (
        "." not in group
        or group in ("apiextensions.k8s.io", "apiregistration.k8s.io", "networking.k8s.io")
        or message_of(manifest["apiVersion"], manifest["kind"]) is not None
    )


def _rank(manifest: Manifest) -> int:
    """Order objects so that pods find their configuration, and no webhook is asked before its server can exist."""
    kind = manifest["kind"]
    if not _is_built_in(manifest):
        return 3
    return 0 if kind in _FIRST else 2 if kind in _WITH_PODS else 4 if kind in _WEBHOOKS else 1


def _pod_spec(manifest: Manifest) -> Any:
    paths = {"Pod": (), "CronJob": ("spec", "jobTemplate", "spec", "template")}
    return at(manifest, *paths.get(manifest["kind"], ("spec", "template")), "spec")


def _use_local_storage(application: Application) -> Iterator[str]:
    """Let the nodes' own provisioner serve all storage classes, except those of the application's own volumes."""
    static = {at(one, "spec", "storageClassName") for one in application.of_kind("PersistentVolume")}
    note = "the storage class {} was replaced by local volumes, which cannot follow a pod to another node"
    defined = set()
    for one in application.of_kind("StorageClass"):
        defined.add(name_of(one))
        if name_of(one) not in static and one.get("provisioner") != LOCAL_PROVISIONER:
            one.update(provisioner=LOCAL_PROVISIONER, volumeBindingMode="WaitForFirstConsumer")
            for field in ("parameters", "mountOptions", "allowedTopologies"):
                one.pop(field, None)
            yield note.format(name_of(one))
    claims = application.of_kind("PersistentVolumeClaim")
    claims += [
        claim for one in application.of_kind("StatefulSet") for claim in items(one, "spec", "volumeClaimTemplates")
    ]
    for spec in application.pod_specs:
        claims += [at(volume, "ephemeral", "volumeClaimTemplate") for volume in items(spec, "volumes")]
    for claim in claims:
        if (name := at(claim, "spec", "storageClassName")) and name not in {_LOCAL_CLASS, *defined, *static}:
            claim["spec"]["storageClassName"] = _LOCAL_CLASS
            yield note.format(name)


def _use_built_in_ingress(application: Application) -> Iterator[str]:
    """Give all Ingresses to the nodes' own Ingress server. Turn off its redirects to HTTPS, because they would count
    as good answers while no pod runs. Remove the annotations for which it would refuse all requests."""
    for kind, restriction in (("Ingress", restriction_of), ("Service", restriction_of_backend)):
        for given in (one["metadata"].get("annotations") or {} for one in application.of_kind(kind)):
            found = restriction({key: str(value) for key, value in given.items()})
            for key in found.annotations if found else ():
                del given[key]
    for one in application.of_kind("Ingress"):
        annotations = one["metadata"]["annotations"] = {**(one["metadata"].get("annotations") or {}), REDIRECT: "false"}
        old = annotations.pop(OLD_CLASS, "")
        spec = one["spec"] = one.get("spec") or {}
        if (name := spec.get("ingressClassName") or old) and name != "quarterdeck":
            yield f"the Ingress class {name} was replaced by the built-in one, which ignores rewrites and passwords"
        spec["ingressClassName"] = "quarterdeck"


def _drop_load_balancers(application: Application) -> None:
    """Turn LoadBalancer Services into NodePort Services. In a cloud, each has its own address, but here one on port 80
    would take the only address from the Ingresses. Requests go to the cluster IP in either case."""
    for one in application.of_kind("Service"):
        if at(one, "spec", "type") == "LoadBalancer":
            kept = {field: value for field, value in one["spec"].items() if field not in _LOAD_BALANCER_FIELDS}
            one["spec"] = {**kept, "type": "NodePort"}
            (one["metadata"].get("annotations") or {}).pop(SOURCE_RANGES, "")
