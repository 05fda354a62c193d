"""Defaults and validation of the volume sources that name storage outside the cluster's API, such as NFS or iSCSI.

Pods and PersistentVolumes have different messages for many of these sources. The fields that the rules here read have
the same names in both.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final

from controlplane.api.rules.core.pod_checks import (
    optional_choice,
    required_fields,
    validate_no_parent,
    validate_relative_path,
)
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_name_label, check_name_subdomain

__all__ = ["default_storage_source", "validate_driver_name", "validate_storage_source"]

_DEFAULTS: Final[dict[str, dict[str, str | bool]]] = {
    "azureDisk": {"cachingMode": "ReadWrite", "fsType": "ext4", "kind": "Shared", "readOnly": False},
    "iscsi": {"iscsiInterface": "default"},
    "rbd": {"keyring": "/etc/ceph/keyring", "pool": "rbd", "user": "admin"},
    "scaleIO": {"fsType": "xfs", "storageMode": "ThinProvisioned"},
}
_REQUIRED: Final = {
    "awsElasticBlockStore": ("volumeID",),
    "azureDisk": ("diskName", "diskURI"),
    "azureFile": ("secretName", "shareName"),
    "cephfs": ("monitors",),
    "cinder": ("volumeID",),
    "flexVolume": ("driver",),
    "gcePersistentDisk": ("pdName",),
    "gitRepo": ("repository",),
    "glusterfs": ("endpoints", "path"),
    "hostPath": ("path",),
    "iscsi": ("targetPortal", "iqn"),
    "local": ("path",),
    "nfs": ("server", "path"),
    "photonPersistentDisk": ("pdID",),
    "portworxVolume": ("volumeID",),
    "quobyte": ("registry", "volume"),
    "rbd": ("monitors", "image"),
    "scaleIO": ("gateway", "system", "volumeName"),
    "vsphereVolume": ("volumePath",),
}
_HOST_PATH_TYPES: Final = (
    "", "BlockDevice", "CharDevice", "Directory", "DirectoryOrCreate", "File", "FileOrCreate", "Socket",
)  # fmt: skip
_ISCSI_NAME: Final = re.compile(
    r"(?a)iqn\.\d{4}-\d{2}\.[-.a-zA-Z0-9]+:[^,;*&$|\s]+|eui.[a-zA-Z0-9]{16}|naa.[a-zA-Z0-9]{32}"
)
_HOST_AND_PORT: Final = re.compile(r"(\[[^\[\]]*\]|[^:\[\]]*):[^:\[\]]*")
_DRIVER_CHARS_MAX: Final = 63
_TENANT_BYTES_MAX: Final = 64


def default_storage_source(name: str, source: Any) -> None:
    """Fill in the defaults of the source that is in the field ``name`` of a volume or PersistentVolume."""
    for field, value in _DEFAULTS.get(name, {}).items():
        # The fields of an Azure disk are pointers in Go, so they keep an empty value.
        if not (source.HasField(field) if name == "azureDisk" else getattr(source, field)):
            setattr(source, field, value)


def validate_storage_source(name: str, source: Any, path: str, faults: FieldErrors) -> None:
    """Validate the source that is in the field ``name`` of a volume or PersistentVolume. ``path`` is the source's."""
    required_fields(source, _REQUIRED.get(name, ()), path, faults)
    if rule := _RULES.get(name):
        rule(source, path, faults)


def validate_driver_name(name: str, path: str, faults: FieldErrors) -> None:
    """Validate the name of a CSI driver."""
    if len(name) > _DRIVER_CHARS_MAX:
        faults.too_long(path, _DRIVER_CHARS_MAX)
    faults.required_name(path, name.lower(), check_name_subdomain)


def _azure_disk(disk: Any, path: str, faults: FieldErrors) -> None:
    optional_choice(disk, "cachingMode", ("None", "ReadOnly", "ReadWrite"), path, faults)
    optional_choice(disk, "kind", ("Dedicated", "Managed", "Shared"), path, faults)
    prefix = "/subscriptions/" if disk.kind == "Managed" else "https://"
    if not disk.diskURI.startswith(prefix):
        faults.unsupported(f"{path}.diskURI", disk.diskURI, (f"{prefix}...",))


def _secret_reference(source: Any, path: str, faults: FieldErrors) -> None:
    """Require the name of the Secret. PersistentVolumes have no namespace, so they must name the Secret's too."""
    if source.HasField("secretRef"):
        names = ("name", "namespace") if "namespace" in source.secretRef.DESCRIPTOR.fields_by_name else ("name",)
        required_fields(source.secretRef, names, f"{path}.secretRef", faults)


def _fibre_channel(source: Any, path: str, faults: FieldErrors) -> None:
    if not source.targetWWNs and not source.wwids:
        faults.required(f"{path}.targetWWNs", "must specify either `targetWWNs` or `wwids`")
    if source.targetWWNs:
        if source.wwids:
            faults.invalid(f"{path}.targetWWNs", ", ".join(source.targetWWNs), "may not be specified with `wwids`")
        if not source.HasField("lun"):
            faults.required(f"{path}.lun", "must be specified with `targetWWNs`")
        faults.between(f"{path}.lun", source.lun, 0, 255)


def _flex_volume(source: Any, path: str, faults: FieldErrors) -> None:
    for key in source.options:
        if f".{key.partition('/')[0].lower()}".endswith((".kubernetes.io", ".k8s.io")):
            faults.invalid(f"{path}.options[{key}]", key, "the domains kubernetes.io and k8s.io are reserved")


def _flocker(source: Any, path: str, faults: FieldErrors) -> None:
    if not source.datasetName and not source.datasetUUID:
        faults.required(path, "must specify either `datasetName` or `datasetUUID`")
    if source.datasetName and source.datasetUUID:
        faults.invalid(path, source.datasetName, "may not specify both `datasetName` and `datasetUUID`")
    if "/" in source.datasetName:
        faults.invalid(f"{path}.datasetName", source.datasetName, "must not contain '/'")


def _git_repository(source: Any, path: str, faults: FieldErrors) -> None:
    validate_relative_path(source.directory, f"{path}.directory", faults)


def _host_path(source: Any, path: str, faults: FieldErrors) -> None:
    if source.path:
        validate_no_parent(source.path, f"{path}.path", faults)
        faults.one_of(f"{path}.type", source.type, _HOST_PATH_TYPES)


def _iscsi(source: Any, path: str, faults: FieldErrors) -> None:
    form = "must be an iSCSI name of the type iqn, eui or naa, such as 'iqn.2001-04.com.example:disk'"
    if source.iqn and not _ISCSI_NAME.fullmatch(source.iqn):
        faults.invalid(f"{path}.iqn", source.iqn, form)
    faults.between(f"{path}.lun", source.lun, 0, 255)
    if (source.chapAuthDiscovery or source.chapAuthSession) and not source.HasField("secretRef"):
        faults.required(f"{path}.secretRef", "CHAP authentication needs a Secret")
    if source.HasField("initiatorName") and not _ISCSI_NAME.fullmatch(source.initiatorName):
        faults.invalid(f"{path}.initiatorname", source.initiatorName, form)  # lower case, as in Kubernetes


def _local(source: Any, path: str, faults: FieldErrors) -> None:
    validate_no_parent(source.path, f"{path}.path", faults)


def _nfs(source: Any, path: str, faults: FieldErrors) -> None:
    if not source.path.startswith("/"):
        faults.invalid(f"{path}.path", source.path, "must be an absolute path")


def _partition(disk: Any, path: str, faults: FieldErrors) -> None:
    faults.between(f"{path}.partition", disk.partition, 0, 255)


def _quobyte(source: Any, path: str, faults: FieldErrors) -> None:
    if not source.registry:
        return
    if len(source.tenant) > _TENANT_BYTES_MAX:
        faults.required(f"{path}.tenant", f"must be a UUID of at most {_TENANT_BYTES_MAX} characters")
    elif not all(map(_HOST_AND_PORT.fullmatch, source.registry.split(","))):
        faults.invalid(f"{path}.registry", source.registry, "must be a list of host:port, separated by commas")


def _storage_os(source: Any, path: str, faults: FieldErrors) -> None:
    faults.required_name(f"{path}.volumeName", source.volumeName, check_name_label)
    if source.volumeNamespace:
        faults.check(f"{path}.volumeNamespace", source.volumeNamespace, check_name_label(source.volumeNamespace))
    _secret_reference(source, path, faults)


_RULES: Final[dict[str, Callable[[Any, str, FieldErrors], None]]] = {
    "awsElasticBlockStore": _partition,
    "azureDisk": _azure_disk,
    "cinder": _secret_reference,
    "fc": _fibre_channel,
    "flexVolume": _flex_volume,
    "flocker": _flocker,
    "gcePersistentDisk": _partition,
    "gitRepo": _git_repository,
    "hostPath": _host_path,
    "iscsi": _iscsi,
    "local": _local,
    "nfs": _nfs,
    "quobyte": _quobyte,
    "storageos": _storage_os,
}
