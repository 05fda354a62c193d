"""Validation of the volumes of a pod. ``pod_volume_sources`` has the sources that PersistentVolumes share."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from controlplane.api.rules.core.claim import validate_claim_spec
from controlplane.api.rules.core.pod_checks import (
    PULL_POLICIES,
    parsed_amount,
    required_fields,
    validate_file_name,
)
from controlplane.api.rules.core.pod_downward import (
    FIELDS_OF_FILES,
    validate_field_reference,
    validate_resource_reference,
)
from controlplane.api.rules.core.pod_volume_sources import validate_driver_name, validate_storage_source
from controlplane.base.limits import ANNOTATIONS_BYTES_MAX
from controlplane.kube.field_errors import FieldErrors, once_per_value
from controlplane.kube.names import check_label_key, check_name_label, check_name_subdomain, check_signer_name
from controlplane.kube.validation import validate_annotations, validate_label_selector, validate_labels
from controlplane.pb.k8s import core_v1_pb2 as core

__all__ = ["Volumes", "projected_files", "validate_volumes"]

#: The sources of a pod's valid volumes, by name.
Volumes = dict[str, core.VolumeSource]

#: If a volume has several sources, Kubernetes validates the first of this order and refuses the others.
_ORDER: Final = (
    "emptyDir", "hostPath", "gitRepo", "gcePersistentDisk", "awsElasticBlockStore", "secret", "nfs", "iscsi",
    "glusterfs", "flocker", "persistentVolumeClaim", "rbd", "cinder", "cephfs", "quobyte", "downwardAPI", "fc",
    "flexVolume", "configMap", "azureFile", "vsphereVolume", "photonPersistentDisk", "portworxVolume", "azureDisk",
    "storageos", "projected", "scaleIO", "csi", "ephemeral", "image",
)  # fmt: skip
#: Kubernetes' errors have other names for some sources: if the source is a second one, and if it is invalid.
_NAME_AS_SECOND: Final = {"cephfs": "cephFS", "downwardAPI": "downwarAPI"}
_NAME_IF_INVALID: Final = {"gcePersistentDisk": "persistentDisk"}
_MODE_MAX: Final = 0o777
_ISCSI_NAME_MAX: Final = 64
_TOKEN_S_MIN, _TOKEN_S_MAX = 600, 1 << 32
_HOUR_S, _DAY_S = 3_600, 86_400
_KEY_TYPES: Final = ("RSA3072", "RSA4096", "ECDSAP256", "ECDSAP384", "ECDSAP521", "ED25519")
_CERTIFICATE_FILES: Final = ("credentialBundlePath", "keyPath", "certificateChainPath")


def validate_volumes(volumes: Iterable[core.Volume], pod_name: str, path: str, faults: FieldErrors) -> Volumes:
    """Validate the volumes of a pod, or of a template if ``pod_name`` is empty. Return the valid ones: as in
    Kubernetes, a container that mounts an invalid volume gets an error too."""
    valid: Volumes = {}
    created_claims, used_claims = set(), []
    for index, volume in enumerate(volumes):
        at, name, source = f"{path}[{index}]", volume.name, volume.volumeSource
        known_causes = len(faults.causes)
        _validate_source(source, at, faults)
        if source.HasField("iscsi") and source.iscsi.HasField("initiatorName"):
            if len(f"{name}:{source.iscsi.targetPortal}") > _ISCSI_NAME_MAX:
                why = f"with an `initiatorName`, NAME:targetPortal must have at most {_ISCSI_NAME_MAX} characters"
                faults.invalid(f"{at}.name", name, why)
        elif source.HasField("ephemeral") and pod_name and name:
            created_claims.add(claim := f"{pod_name}-{name}")
            if problem := check_name_subdomain(claim):
                faults.invalid(f"{at}.name", name, f'the name of its claim, "{claim}", is invalid: {problem}')
        faults.required_name(f"{at}.name", name, check_name_label)
        if name in valid:
            faults.duplicate(f"{at}.name", name)
        if len(faults.causes) == known_causes:
            valid[name] = source
        if source.HasField("persistentVolumeClaim"):
            used_claims.append((at, source.persistentVolumeClaim.claimName))
    for at, claim in used_claims:
        if claim in created_claims:
            faults.invalid(f"{at}.persistentVolumeClaim.claimName", claim, "is the claim of an ephemeral volume")
    return valid


@once_per_value
def _validate_source(source: core.VolumeSource, path: str, faults: FieldErrors) -> None:
    names = sorted((field.name for field, _ in source.ListFields()), key=_ORDER.index)
    if not names:
        faults.required(path, "must specify a volume type")
        return
    first, *others = names
    at = f"{path}.{_NAME_IF_INVALID.get(first, first)}"
    if rule := _RULES.get(first):
        rule(getattr(source, first), at, faults)
    else:
        validate_storage_source(first, getattr(source, first), at, faults)
    for name in others:
        faults.forbidden(f"{path}.{_NAME_AS_SECOND.get(name, name)}", "may not specify more than 1 volume type")


def _empty_directory(source: core.EmptyDirVolumeSource, path: str, faults: FieldErrors) -> None:
    if parsed_amount(source.sizeLimit, f"{path}.sizeLimit", faults) < 0:
        faults.forbidden(f"{path}.sizeLimit", "must be greater than or equal to 0")


def _secret(source: core.SecretVolumeSource, path: str, faults: FieldErrors) -> None:
    required_fields(source, ("secretName",), path, faults)
    _validate_mode(source.defaultMode, f"{path}.defaultMode", faults)
    _validate_keys(source.items, path, faults)


def _claim(source: core.PersistentVolumeClaimVolumeSource, path: str, faults: FieldErrors) -> None:
    required_fields(source, ("claimName",), path, faults)


def _downward_api(source: core.DownwardAPIVolumeSource, path: str, faults: FieldErrors) -> None:
    _validate_mode(source.defaultMode, f"{path}.defaultMode", faults)
    _downward_files(source, path, faults)


def _config_map(source: core.ConfigMapVolumeSource, path: str, faults: FieldErrors) -> None:
    _validate_mode(source.defaultMode, f"{path}.defaultMode", faults)
    _named_keys(source, path, faults)


def _csi(source: core.CSIVolumeSource, path: str, faults: FieldErrors) -> None:
    validate_driver_name(source.driver, f"{path}.driver", faults)
    if name := source.nodePublishSecretRef.name:
        faults.check(f"{path}.name", name, check_name_subdomain(name))
    elif source.HasField("nodePublishSecretRef"):
        faults.required(f"{path}.nodePublishSecretRef.name")


def _ephemeral(source: core.EphemeralVolumeSource, path: str, faults: FieldErrors) -> None:
    path = f"{path}.volumeClaimTemplate"
    if not source.HasField("volumeClaimTemplate"):
        faults.required(path)
        return
    meta = source.volumeClaimTemplate.metadata
    validate_labels(meta.labels, f"{path}.metadata.labels", faults)
    validate_annotations(meta.annotations, f"{path}.metadata.annotations", faults)
    for field, value in meta.ListFields():
        is_empty = not (value.seconds if field.name.endswith("Timestamp") else value)
        if field.name not in ("labels", "annotations") and not is_empty:
            faults.forbidden(f"{path}.metadata.{'uID' if field.name == 'uid' else field.name}", "cannot be set")
    validate_claim_spec(source.volumeClaimTemplate.spec, f"{path}.spec", faults)


def _image(source: core.ImageVolumeSource, path: str, faults: FieldErrors) -> None:
    required_fields(source, ("reference",), path, faults)
    faults.required_one_of(f"{path}.pullPolicy", source.pullPolicy, PULL_POLICIES)


# -- files in volumes -------------------------------------------------------------------------------------------------


def _validate_mode(mode: int, path: str, faults: FieldErrors) -> None:
    if not 0 <= mode <= _MODE_MAX:
        faults.invalid(path, mode, "must be a number between 0 and 0777 (octal), both inclusive")


def _validate_keys(items: Iterable[core.KeyToPath], path: str, faults: FieldErrors) -> None:
    for index, item in enumerate(items):
        at = f"{path}.items[{index}]"
        required_fields(item, ("key",), at, faults)
        validate_file_name(item.path, f"{at}.path", faults)
        _validate_mode(item.mode, f"{at}.mode", faults)


def _named_keys(source: Any, path: str, faults: FieldErrors) -> None:
    required_fields(source.localObjectReference, ("name",), path, faults)
    _validate_keys(source.items, path, faults)


def _downward_files(source: Any, path: str, faults: FieldErrors) -> None:
    """Validate files with the pod's own fields. Kubernetes' errors do not name the item."""
    for item in source.items:
        validate_file_name(item.path, f"{path}.path", faults)
        if item.HasField("fieldRef"):
            validate_field_reference(item.fieldRef, FIELDS_OF_FILES, f"{path}.fieldRef", faults)
            if item.HasField("resourceFieldRef"):
                faults.invalid(path, item.path, "may not specify both `fieldRef` and `resourceFieldRef`")
        elif item.HasField("resourceFieldRef"):
            validate_resource_reference(item.resourceFieldRef, f"{path}.resourceFieldRef", faults, needs_container=True)
        else:
            faults.required(path, "must specify either `fieldRef` or `resourceFieldRef`")
        _validate_mode(item.mode, f"{path}.mode", faults)


# -- projected volumes ------------------------------------------------------------------------------------------------


def projected_files(projection: core.VolumeProjection) -> Iterator[tuple[str, str]]:
    """Yield the sort of the source and the path of each file that one source of a projected volume names."""
    for field, source in projection.ListFields():
        if field.name == "podCertificate":
            paths = [getattr(source, name) for name in _CERTIFICATE_FILES]
        elif field.name in ("serviceAccountToken", "clusterTrustBundle"):
            paths = [source.path]
        else:
            paths = [item.path for item in source.items]
        yield from ((field.name, path) for path in paths if path)


def _projected(source: core.ProjectedVolumeSource, path: str, faults: FieldErrors) -> None:
    _validate_mode(source.defaultMode, f"{path}.defaultMode", faults)
    taken: set[str] = set()
    for index, projection in enumerate(source.sources):
        at, parts = f"{path}.sources[{index}]", projection.ListFields()
        for field, part in parts:
            _PROJECTIONS[field.name](part, f"{at}.{field.name}", faults)
        if projection.HasField("serviceAccountToken"):
            validate_file_name(projection.serviceAccountToken.path, f"{path}.path", faults)
        for sort, file in projected_files(projection):
            if sort != "serviceAccountToken":  # a token's conflicts get only a warning
                if file in taken:
                    faults.invalid(path, file, "conflicting duplicate paths")
                taken.add(file)
        if len(parts) > 1:
            faults.forbidden(at, "may not specify more than 1 volume type per source")


def _token(source: core.ServiceAccountTokenProjection, path: str, faults: FieldErrors) -> None:
    if (seconds := source.expirationSeconds) < _TOKEN_S_MIN:
        faults.invalid(f"{path}.expirationSeconds", seconds, "may not specify a duration less than 10 minutes")
    elif seconds > _TOKEN_S_MAX:
        faults.invalid(f"{path}.expirationSeconds", seconds, "may not specify a duration larger than 2^32 seconds")


def _trust_bundle(source: core.ClusterTrustBundleProjection, path: str, faults: FieldErrors) -> None:
    if source.HasField("name") and source.HasField("signerName"):
        faults.invalid(path, source.name, "may not specify both `name` and `signerName`")
    elif source.HasField("name"):
        # The name of a signer's bundle starts with the signer and a colon.
        faults.present(f"{path}.name", source.name)
        faults.check(f"{path}.name", source.name, check_name_subdomain(source.name.rpartition(":")[2]))
        if source.HasField("labelSelector"):
            faults.invalid(f"{path}.labelSelector", "(a selector)", "must be unset if `name` is specified")
    elif source.HasField("signerName"):
        faults.required_name(f"{path}.signerName", source.signerName, check_signer_name)
        validate_label_selector(source.labelSelector, f"{path}.labelSelector", faults)
    else:
        faults.required(path, "must specify either `name` or `signerName`")
    validate_file_name(source.path, f"{path}.path", faults)


def _certificate(source: core.PodCertificateProjection, path: str, faults: FieldErrors) -> None:
    faults.required_name(f"{path}.signerName", source.signerName, check_signer_name)
    faults.one_of(f"{path}.keyType", source.keyType, _KEY_TYPES)
    is_built_in = f".{source.signerName.partition('/')[0]}".endswith(".kubernetes.io")
    longest_s, seconds = _DAY_S if is_built_in else 91 * _DAY_S, source.maxExpirationSeconds
    if source.HasField("maxExpirationSeconds") and not _HOUR_S <= seconds <= longest_s:
        bound = f">= {_HOUR_S}" if seconds < _HOUR_S else f"<= {longest_s}"
        faults.invalid(f"{path}.maxExpirationSeconds", seconds, f"if provided, maxExpirationSeconds must be {bound}")
    files = [name for name in _CERTIFICATE_FILES if getattr(source, name)]
    if not files:
        faults.required(path, f"specify at least one of {', '.join(_CERTIFICATE_FILES)}")
    for name in files:
        validate_file_name(getattr(source, name), f"{path}.{name}", faults)
    for key in source.userAnnotations:
        if "/" not in key or check_label_key(key.lower()):
            faults.invalid(f"{path}.userAnnotations", key, 'must be a domain-prefixed key, such as "example.com/name"')
    if sum(len(key) + len(value) for key, value in source.userAnnotations.items()) > ANNOTATIONS_BYTES_MAX:
        faults.too_long(f"{path}.userAnnotations", ANNOTATIONS_BYTES_MAX)


_RULES: Final[dict[str, Callable[[Any, str, FieldErrors], None]]] = {
    "emptyDir": _empty_directory,
    "secret": _secret,
    "persistentVolumeClaim": _claim,
    "downwardAPI": _downward_api,
    "configMap": _config_map,
    "projected": _projected,
    "csi": _csi,
    "ephemeral": _ephemeral,
    "image": _image,
}
_PROJECTIONS: Final[dict[str, Callable[[Any, str, FieldErrors], None]]] = {
    "secret": _named_keys,
    "downwardAPI": _downward_files,
    "configMap": _named_keys,
    "serviceAccountToken": _token,
    "clusterTrustBundle": _trust_bundle,
    "podCertificate": _certificate,
}
