"""Reads the manifests of an application, and adapts those parts that only the user's real cluster could serve."""

from __future__ import annotations

import copy
import shlex
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from google.protobuf.message_factory import GetMessageClass

from chaos.cluster.target import WorkloadName
from controlplane.base.errors import ConfigError
from controlplane.cli.manifests import parse_manifests, read_manifests
from controlplane.kube.encoding.envelope import message_of
from controlplane.kube.encoding.jsonpb import MessageReader
from controlplane.kube.encoding.values import at
from controlplane.kube.ingress_annotations import REDIRECT
from controlplane.kube.ingresses import OLD_CLASS
from controlplane.kube.volumes import LOCAL_PROVISIONER

__all__ = [
    "DEFINITION",
    "Application",
    "Manifest",
    "application_of",
    "items",
    "name_of",
    "namespace_of",
    "read_application",
]

Manifest = dict[str, Any]

_WORKLOADS: Final = ("Deployment", "StatefulSet", "DaemonSet")
_KUSTOMIZATIONS: Final = ("kustomization.yaml", "kustomization.yml", "Kustomization")
_KUSTOMIZE_S: Final = 120.0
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
    """

    objects: tuple[tuple[str, Manifest], ...]
    notes: tuple[str, ...] = ()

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
    """Return the entries of the list at a path of fields, without null entries."""
    return [one for one in at(values, *path) or () if one is not None]


def read_application(paths: Sequence[str], namespace: str) -> Application:
    """Read files, folders, kustomizations and standard input (``-``).

    Raises:
        ConfigError: some input is invalid, or there is no workload.
    """
    found: list[tuple[str, Manifest]] = []
    faults: list[str] = []
    unread: list[Path] = []
    for path in paths:
        folder = _kustomization(path)
        if folder is None and path != "-" and (Path(path) / "Chart.yaml").is_file():
            raise ConfigError(f"{path} is a Helm chart; try: helm template {shlex.quote(path)} | qd chaos app -")
        read = read_manifests([path]) if folder is None else parse_manifests(path, _kustomize(folder))
        found += read.found
        faults += read.faults
        unread += {file.parent for file in Path(path).glob("*/*.y*ml")} if folder is None else ()
    if faults:
        raise ConfigError("\n".join(faults))
    application = application_of(found, namespace)
    if names := ", ".join(map(str, sorted(set(unread) - set(map(Path, paths))))):
        return replace(application, notes=(*application.notes, f"subfolders are read only if you name them: {names}"))
    return application


def _kustomization(path: str) -> Path | None:
    """Return the folder of the kustomization that a path names, or None if it names plain manifests."""
    place = Path(path)
    if place.name in _KUSTOMIZATIONS and place.is_file():
        return place.parent
    return place if any((place / name).is_file() for name in _KUSTOMIZATIONS) else None


def _kustomize(folder: Path) -> str:
    command = next((one for one in (("kubectl", "kustomize"), ("kustomize", "build")) if shutil.which(one[0])), None)
    if command is None:
        raise ConfigError(
            f"{folder} is a kustomization, but neither kubectl nor kustomize is installed; install one of them, or "
            "give the rendered manifests"
        )
    shown = f"{' '.join(command)} {folder}"
    try:
        done = subprocess.run(
            [*command, str(folder.absolute())], capture_output=True, text=True, timeout=_KUSTOMIZE_S, check=False
        )
    except subprocess.TimeoutExpired as error:
        raise ConfigError(f"`{shown}` did not end within {_KUSTOMIZE_S:g} s") from error
    if done.returncode != 0:
        raise ConfigError(f"`{shown}` failed: {done.stderr.strip()}")
    return done.stdout


def application_of(found: Sequence[tuple[str, Manifest]], namespace: str) -> Application:
    """Check, order and adapt the objects. ``namespace`` is for those that name none.

    Raises:
        ConfigError: an object is invalid, or there is no workload.
    """
    objects = [(file, copy.deepcopy(one)) for file, one in found]
    for number, (_, one) in enumerate(objects, 1):
        if isinstance(prefix := at(one, "metadata", "generateName"), str) and not at(one, "metadata", "name"):
            one["metadata"]["name"] = f"{prefix[:_PREFIX_MAX]}{number:05}"  # only a named object can be applied
    if faults := [f"{file}: {fault}" for file, one in objects for fault in _faults_of(one)]:
        raise ConfigError("\n".join(faults))
    for _, one in objects:
        one["metadata"]["namespace"] = one["metadata"].get("namespace") or namespace
    given = Application(tuple(objects))
    if not given.workloads:
        raise ConfigError("the manifests have no Deployment, StatefulSet or DaemonSet with pods, so nothing can fail")
    defined = {(at(one, "spec", "group"), at(one, "spec", "names", "kind")) for one in given.of_kind(DEFINITION)}
    undefined = [one for _, one in objects if not _is_built_in(one) and (_group(one), one["kind"]) not in defined]
    notes = [f"{one['kind']} {name_of(one)} was not applied: the manifests do not define its kind" for one in undefined]
    idle = [one for one in given.of_kind(*_WORKLOADS) if at(one, "spec", "replicas") == 0]
    notes += [f"{one['kind']} {name_of(one)} was not tested: it has 0 replicas" for one in idle]
    notes += [*_use_local_storage(given), *_use_built_in_ingress(given)]
    _drop_load_balancers(given)
    kept = sorted(((file, one) for file, one in objects if one not in undefined), key=lambda each: _rank(each[1]))
    return Application(tuple(kept), tuple(dict.fromkeys(notes)))


def _faults_of(manifest: Manifest) -> Iterator[str]:
    """Yield the errors that need no server: missing names, unknown built-in kinds, unknown fields and wrong types."""
    version, kind, name = manifest.get("apiVersion"), manifest.get("kind"), at(manifest, "metadata", "name")
    if not all(isinstance(one, str) and one for one in (version, kind, name)):
        yield "every manifest needs apiVersion, kind and metadata.name"
    elif (descriptor := message_of(str(version), str(kind))) is not None:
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
    as good answers while no pod runs."""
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
            (one["metadata"].get("annotations") or {}).pop("service.beta.kubernetes.io/load-balancer-source-ranges", "")
