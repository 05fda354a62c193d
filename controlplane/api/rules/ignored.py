"""Fields that are stored but have no effect here. A client that sets one gets a warning. This module contains only
data.

These are only fields that a pod can do without. Fields that its author relies on are either supported or refused (see
``validation_served``).

The table maps a message and a field to the value that requests nothing. None means that every value requests something.
When a field becomes supported, delete its row.
"""

from __future__ import annotations

from typing import Any, Final

__all__ = ["IGNORED_FIELDS", "NEEDS_IMAGES", "SERVED_WITH_IMAGE"]

_CORE: Final = "k8s.io.api.core.v1."

#: Fields in the table that do have an effect on nodes that run containers from images.
NEEDS_IMAGES: Final = frozenset(
    {
        "allowPrivilegeEscalation", "capabilities", "medium", "privileged", "procMount",
        "readOnlyRootFilesystem", "seccompProfile", "sysctls", "terminationMessagePath",
    }
)  # fmt: skip

#: The fields of ``NEEDS_IMAGES`` that every runtime supports, except in containers with ``image: host``.
SERVED_WITH_IMAGE: Final = frozenset(
    {"allowPrivilegeEscalation", "capabilities", "readOnlyRootFilesystem", "terminationMessagePath"}
)

IGNORED_FIELDS: Final[dict[str, dict[str, Any]]] = {
    f"{_CORE}PodSpec": {
        "evictionResponders": None,
        "hostUsers": True,
        "hostnameOverride": None,
        "os": {"name": "linux"},
        "schedulingGroup": None,
        "setHostnameAsFQDN": False,
    },
    f"{_CORE}PodSecurityContext": {
        "appArmorProfile": {"type": "Unconfined"},
        "fsGroupChangePolicy": None,
        "seLinuxChangePolicy": None,
        "seLinuxOptions": None,
        "seccompProfile": {"type": "Unconfined"},
        "supplementalGroupsPolicy": "Merge",
        "sysctls": None,
        "windowsOptions": None,
    },
    f"{_CORE}Container": {
        "terminationMessagePath": "/dev/termination-log",
    },
    f"{_CORE}SecurityContext": {
        "allowPrivilegeEscalation": True,
        "appArmorProfile": {"type": "Unconfined"},
        "capabilities": None,
        "privileged": False,
        "procMount": "Default",
        "readOnlyRootFilesystem": False,
        "seLinuxOptions": None,
        "seccompProfile": {"type": "Unconfined"},
        "windowsOptions": None,
    },
    f"{_CORE}PersistentVolumeClaimSpec": {"volumeAttributesClassName": None},
    "k8s.io.api.storage.v1.StorageClass": {"mountOptions": None},
    f"{_CORE}CSIVolumeSource": {"driver": None},
    f"{_CORE}VolumeMount": {"bindMountOptions": None, "recursiveReadOnly": "Disabled"},
    f"{_CORE}ConfigMapVolumeSource": {"defaultUser": None},
    f"{_CORE}DownwardAPIVolumeFile": {"user": None},
    f"{_CORE}DownwardAPIVolumeSource": {"defaultUser": None},
    f"{_CORE}ProjectedVolumeSource": {"defaultUser": None},
    f"{_CORE}SecretVolumeSource": {"defaultUser": None},
    f"{_CORE}ServiceAccountTokenProjection": {"user": None},
    f"{_CORE}EmptyDirVolumeSource": {"medium": "", "mode": None},
    f"{_CORE}KeyToPath": {"user": None},
    f"{_CORE}ClusterTrustBundleProjection": {"user": None},
    f"{_CORE}PodCertificateProjection": {"user": None},
    f"{_CORE}HTTPGetAction": {"protocol": "HTTP1"},
    f"{_CORE}GRPCAction": {"mode": "Plaintext"},
    "k8s.io.api.batch.v1.JobSpec": {"scheduling": None},
    f"{_CORE}TopologySpreadConstraint": {"nodeAffinityPolicy": "Honor", "nodeTaintsPolicy": "Ignore"},
    f"{_CORE}NodeSpec": {"configSource": None, "externalID": None, "podPreemptionPolicy": None},
}
