"""Validation of security contexts, of the host's namespaces, and of the fields that depend on the operating system."""

from __future__ import annotations

import re
from typing import Any, Final

from controlplane.api.rules.core.pod_checks import (
    ID_MAX,
    all_containers,
    is_set,
    optional_choice,
    validate_ids,
    validate_relative_path,
)
from controlplane.kube.field_errors import FieldErrors, once_per_value
from controlplane.kube.names import check_name_subdomain
from controlplane.pb.k8s import core_v1_pb2 as core

__all__ = [
    "validate_app_armor", "validate_container_security", "validate_host_processes", "validate_host_users",
    "validate_os", "validate_pod_security",
]  # fmt: skip

_PROFILE_TYPES: Final = ("Localhost", "RuntimeDefault", "Unconfined")
_PROFILE_BYTES_MAX: Final = 4_095
_SYSCTL: Final = re.compile(r"([a-z0-9]([-_a-z0-9]*[a-z0-9])?[./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?")
_SYSCTL_CHARS_MAX: Final = 253
#: The kernel parameters that belong to a namespace, by the field that shares this namespace with the host.
_NAMESPACED_SYSCTLS: Final = {
    "hostNetwork": re.compile(r"net\..*"),
    "hostIPC": re.compile(r"fs\.mqueue\..*|kernel\.(sem|shm(all|max|mni|_rmid_forced)?|msg(max|mnb|mni)?)"),
}
_SWAP_SEPARATORS: Final = str.maketrans("./", "/.")
_LINUX_ONLY: Final = ("seLinuxOptions", "runAsUser", "runAsGroup", "seccompProfile", "appArmorProfile")
#: The fields that an operating system forbids in the security contexts of the pod and of its containers.
_FORBIDDEN: Final = {
    "linux": (("windowsOptions",), ("windowsOptions",)),
    "windows": (
        (*_LINUX_ONLY, "supplementalGroups", "fsGroup", "sysctls", "fsGroupChangePolicy", "supplementalGroupsPolicy",
         "seLinuxChangePolicy"),
        (*_LINUX_ONLY, "capabilities", "privileged", "readOnlyRootFilesystem", "allowPrivilegeEscalation", "procMount"),
    ),
}  # fmt: skip
_CREDENTIAL_BYTES_MAX: Final = 65_536
_WINDOWS_DOMAIN_MAX, _WINDOWS_USER_MAX = 255, 104
_DNS_LABEL: Final = r"[a-zA-Z0-9]([-a-zA-Z0-9]{0,61}[a-zA-Z0-9])?"
#: A NetBIOS name or a DNS name.
_WINDOWS_DOMAIN: Final = re.compile(rf'[^\\/:*?"<>|.][^\\/:*?"<>|]{{0,14}}|{_DNS_LABEL}(\.{_DNS_LABEL})*')
_NOT_IN_WINDOWS_USER: Final = frozenset('"/\\:;|=,+*?<>@[]')
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f]")


def validate_pod_security(spec: core.PodSpec, path: str, faults: FieldErrors) -> None:
    """Validate the security context of a pod. ``path`` is the context's."""
    _validate_pod_context(spec.securityContext, path, faults)
    for index, sysctl in enumerate(spec.securityContext.sysctls):
        name = sysctl.name
        dotted = name.translate(_SWAP_SEPARATORS) if "/" in name.partition(".")[0] else name
        for field, names in _NAMESPACED_SYSCTLS.items():
            if getattr(spec, field) and names.fullmatch(dotted):
                faults.invalid(f"{path}.sysctls[{index}].name", name, f"may not be specified when '{field}' is true")


@once_per_value
def _validate_pod_context(context: core.PodSecurityContext, path: str, faults: FieldErrors) -> None:
    _validate_shared(context, path, faults)
    for index, group in enumerate(context.supplementalGroups):
        faults.between(f"{path}.supplementalGroups[{index}]", group, 0, ID_MAX)
    validate_ids(context, ("fsGroup",), path, faults)
    names: set[str] = set()
    for index, sysctl in enumerate(context.sysctls):
        at = f"{path}.sysctls[{index}].name"
        if not sysctl.name:
            faults.required(at)
        elif len(sysctl.name) > _SYSCTL_CHARS_MAX or not _SYSCTL.fullmatch(sysctl.name):
            why = f"must have at most {_SYSCTL_CHARS_MAX} characters and match regex ^{_SYSCTL.pattern}$"
            faults.invalid(at, sysctl.name, why)
        elif sysctl.name in names:
            faults.duplicate(at, sysctl.name)
        names.add(sysctl.name)
    optional_choice(context, "fsGroupChangePolicy", ("Always", "OnRootMismatch"), path, faults)
    optional_choice(context, "supplementalGroupsPolicy", ("Merge", "Strict"), path, faults)
    optional_choice(context, "seLinuxChangePolicy", ("MountOption", "Recursive"), path, faults)


@once_per_value
def validate_container_security(context: core.SecurityContext, path: str, faults: FieldErrors) -> None:
    """Validate the security context of a container by itself."""
    _validate_shared(context, path, faults)
    optional_choice(context, "procMount", ("Default", "Unmasked"), path, faults)
    if context.HasField("allowPrivilegeEscalation") and not context.allowPrivilegeEscalation:
        why = "cannot set `allowPrivilegeEscalation` to false and"
        if context.privileged:
            faults.invalid(path, "privileged", f"{why} `privileged` to true")
        if "CAP_SYS_ADMIN" in context.capabilities.add:
            faults.invalid(path, "CAP_SYS_ADMIN", f"{why} add this capability")


def _validate_shared(context: core.PodSecurityContext | core.SecurityContext, path: str, faults: FieldErrors) -> None:
    validate_ids(context, ("runAsUser", "runAsGroup"), path, faults)
    _validate_windows_options(context.windowsOptions, f"{path}.windowsOptions", faults)
    if context.HasField("seccompProfile"):
        _validate_seccomp(context.seccompProfile, f"{path}.seccompProfile", faults)
    if context.HasField("appArmorProfile"):
        validate_app_armor(context.appArmorProfile, f"{path}.appArmorProfile", faults)


def _validate_seccomp(profile: core.SeccompProfile, path: str, faults: FieldErrors) -> None:
    faults.required_one_of(f"{path}.type", profile.type, _PROFILE_TYPES)
    at, name = f"{path}.localhostProfile", profile.localhostProfile
    if not profile.HasField("localhostProfile"):
        if profile.type == "Localhost":
            faults.required(at, "must be set when `type` is Localhost")
    elif profile.type == "Localhost":
        validate_relative_path(name, at, faults)
    else:
        faults.invalid(at, name, "can only be set when `type` is Localhost")


def validate_app_armor(profile: core.AppArmorProfile, path: str, faults: FieldErrors) -> None:
    faults.required_one_of(f"{path}.type", profile.type, _PROFILE_TYPES)
    at, name = f"{path}.localhostProfile", profile.localhostProfile
    if profile.type == "Localhost":
        if not name:
            faults.required(at, "must be set when `type` is Localhost")
        elif name != name.strip():
            faults.invalid(at, name, "must not have leading or trailing whitespace")
        if len(name) > _PROFILE_BYTES_MAX:
            faults.too_long(at, _PROFILE_BYTES_MAX)
    elif profile.type in _PROFILE_TYPES and profile.HasField("localhostProfile"):
        faults.invalid(at, name, "can only be set when `type` is Localhost")


def validate_host_users(spec: core.PodSpec, path: str, faults: FieldErrors) -> None:
    """Refuse the fields that a pod cannot have in its own user namespace (``hostUsers: false``)."""
    if spec.hostUsers:
        return
    why = "when `hostUsers` is false"
    for field, name_in_errors in (("hostNetwork", "hostNetwork"), ("hostPID", "HostPID"), ("hostIPC", "HostIPC")):
        if getattr(spec, field):
            faults.forbidden(f"{path}.{name_in_errors}", why)
    for at, container in all_containers(spec, path):
        if container.volumeDevices:
            faults.forbidden(f"{at}.volumeDevices", why)


def validate_os(spec: core.PodSpec, path: str, faults: FieldErrors) -> None:
    """Validate the operating system that a pod names, and refuse the fields that are meant for another one."""
    system = spec.os.name
    if not system:
        faults.required(f"{path}.os.name")
        return
    if system not in _FORBIDDEN:
        faults.unsupported(f"{path}.os", system, _FORBIDDEN)
        return
    of_pod, of_containers = _FORBIDDEN[system]
    places: list[tuple[str, Any, tuple[str, ...]]] = [(f"{path}.securityContext", spec.securityContext, of_pod)]
    places += [(f"{at}.securityContext", one.securityContext, of_containers) for at, one in all_containers(spec, path)]
    if system == "windows":
        shared = [name for name in ("hostPID", "hostIPC") if getattr(spec, name)]
        places.append((path, spec, (*shared, "shareProcessNamespace", "hostUsers")))
    for at, message, names in places:
        for name in names:
            if is_set(message, name):
                faults.forbidden(f"{at}.{name}", f"cannot be set for a {system} pod")


# -- Windows ----------------------------------------------------------------------------------------------------------


def _validate_windows_options(options: core.WindowsSecurityContextOptions, path: str, faults: FieldErrors) -> None:
    if options.HasField("gmsaCredentialSpecName"):
        name = options.gmsaCredentialSpecName
        faults.check(f"{path}.gmsaCredentialSpecName", name, check_name_subdomain(name))
    if options.HasField("gmsaCredentialSpec") and not 0 < len(options.gmsaCredentialSpec) <= _CREDENTIAL_BYTES_MAX:
        size = f"{len(options.gmsaCredentialSpec)} bytes"
        faults.invalid(f"{path}.gmsaCredentialSpec", size, f"must have 1 to {_CREDENTIAL_BYTES_MAX} bytes")
    if options.HasField("runAsUserName"):
        faults.check(f"{path}.runAsUserName", options.runAsUserName, _check_windows_user(options.runAsUserName))


def _check_windows_user(name: str) -> str | None:
    """Check ``USER`` or ``DOMAIN\\USER``."""
    domain, backslash, user = name.rpartition("\\")
    if _CONTROL.search(name):
        return "must not contain control characters"
    if backslash and (len(domain) > _WINDOWS_DOMAIN_MAX or not _WINDOWS_DOMAIN.fullmatch(domain)):
        return "the part before the backslash must be a NetBIOS name or a DNS name"
    if not user.strip(". ") or len(user.encode()) > _WINDOWS_USER_MAX:
        return f"the user must have 1 to {_WINDOWS_USER_MAX} characters, and not only periods and spaces"
    if not _NOT_IN_WINDOWS_USER.isdisjoint(user):
        return f"the user must not contain any of {''.join(sorted(_NOT_IN_WINDOWS_USER))}"
    return None


def validate_host_processes(spec: core.PodSpec, path: str, faults: FieldErrors) -> None:
    """Require that all containers or none run as processes of a Windows host, and that they use its network."""
    of_pod = spec.securityContext.windowsOptions
    choices = set()
    for at, container in all_containers(spec, path):
        options = container.securityContext.windowsOptions
        is_host_process = (options if options.HasField("hostProcess") else of_pod).hostProcess
        if of_pod.HasField("hostProcess") and is_host_process != of_pod.hostProcess:
            at = f"{at}.securityContext.windowsOptions.hostProcess"
            faults.invalid(at, str(is_host_process).lower(), "must equal the pod's `hostProcess`")
        choices.add(is_host_process)
    if len(choices) > 1:
        faults.invalid(path, "", "if one container is a hostProcess container, all must be")
    if True in choices and not spec.hostNetwork:
        faults.invalid(f"{path}.hostNetwork", "false", "must be true if the pod has hostProcess containers")
