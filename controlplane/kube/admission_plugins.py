"""The names of admission plugins, for the flag ``--disable-admission-plugins``."""

from __future__ import annotations

from typing import Final

from controlplane.base.errors import ConfigError

__all__ = ["PLUGINS", "parse_plugins"]

#: The plugins that run here, in their order. ``api.admission.chain`` implements them. Only DefaultPodSecurity is not
#: one of Kubernetes.
PLUGINS: Final = (
    "NamespaceLifecycle", "LimitRanger", "ServiceAccount", "NodeRestriction", "TaintNodesByCondition", "PodSecurity",
    "Priority", "DefaultTolerationSeconds", "DefaultStorageClass", "StorageObjectInUseProtection",
    "PersistentVolumeClaimResize", "RuntimeClass", "CertificateApproval", "CertificateSigning",
    "ClusterTrustBundleAttest", "CertificateSubjectRestriction", "DefaultIngressClass", "PodResizeValidator",
    "MutatingAdmissionPolicy", "MutatingAdmissionWebhook", "ValidatingAdmissionPolicy", "ValidatingAdmissionWebhook",
    "DefaultPodSecurity", "ResourceQuota",
)  # fmt: skip
#: Kubernetes' other plugins. They never run here, so a request to disable them is already met.
_ABSENT: Final = (
    "AlwaysAdmit", "AlwaysDeny", "AlwaysPullImages", "DenyServiceExternalIPs", "EventRateLimit",
    "ExtendedResourceToleration", "ImagePolicyWebhook", "LimitPodHardAntiAffinityTopology", "NamespaceAutoProvision",
    "NamespaceExists", "OwnerReferencesPermissionEnforcement", "PodNodeSelector", "PodTolerationRestriction",
)  # fmt: skip


def parse_plugins(text: str) -> frozenset[str]:
    """Parse names that are separated by commas. Raises ConfigError if a plugin does not exist."""
    names = frozenset(name for part in text.split(",") if (name := part.strip()))
    for name in sorted(names.difference(PLUGINS, _ABSENT)):
        raise ConfigError(f"--disable-admission-plugins: there is no {name!r}; there are {', '.join(PLUGINS)}")
    return names
