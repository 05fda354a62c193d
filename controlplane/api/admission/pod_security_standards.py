"""The Pod Security Standards: pure functions that check a pod against the levels ``baseline`` and ``restricted``.

https://kubernetes.io/docs/concepts/security/pod-security-standards/ describes the controls. A namespace can select the
standards of an older release, so each control states the first minor version that it applies to. The messages are those
of kube-apiserver, because users search for them.

One control is our own, and applies to every version: ``image: host`` is privileged. Another, :func:`shared_storage`,
applies only to namespaces without a label.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from controlplane.kube.encoding.schema import kubernetes_version
from controlplane.kube.node_kinds import HOST_IMAGE
from controlplane.pb.k8s.core_v1_pb2 import PodSpec

__all__ = ["LATEST", "LEVELS", "SHARED_STORAGE", "Violation", "shared_storage", "violations"]

#: The levels, from the most permissive to the strictest.
LEVELS: Final = ("privileged", "baseline", "restricted")
SHARED_STORAGE: Final = "shared storage"
#: Minor version of the newest standards that are implemented here.
LATEST: Final = int(kubernetes_version().partition(".")[2])

_APP_ARMOR_ANNOTATION: Final = "container.apparmor.security.beta.kubernetes.io/"
_SECCOMP_ANNOTATION: Final = "seccomp.security.alpha.kubernetes.io/pod"
_SECCOMP_ANNOTATION_OF_CONTAINER: Final = "container.seccomp.security.alpha.kubernetes.io/"
_PROBES: Final = ("livenessProbe", "readinessProbe", "startupProbe")
_PROFILES: Final = ("RuntimeDefault", "Localhost")
_CAPABILITIES: Final = frozenset({
    "AUDIT_WRITE", "CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "MKNOD", "NET_BIND_SERVICE", "SETFCAP",
    "SETGID", "SETPCAP", "SETUID", "SYS_CHROOT",
})  # fmt: skip
#: Sysctl -> first minor version that allows it.
_SYSCTLS: Final = {
    "kernel.shm_rmid_forced": 0,
    "net.ipv4.ip_local_port_range": 0,
    "net.ipv4.ip_unprivileged_port_start": 0,
    "net.ipv4.ping_group_range": 0,
    "net.ipv4.tcp_syncookies": 0,
    "net.ipv4.ip_local_reserved_ports": 27,
    "net.ipv4.tcp_fin_timeout": 29,
    "net.ipv4.tcp_keepalive_intvl": 29,
    "net.ipv4.tcp_keepalive_probes": 29,
    "net.ipv4.tcp_keepalive_time": 29,
    "net.ipv4.tcp_rmem": 32,
    "net.ipv4.tcp_wmem": 32,
    "net.ipv4.tcp_notsent_lowat": 37,
    "net.ipv4.tcp_slow_start_after_idle": 37,
}
#: SELinux type -> first minor version that allows it.
_SELINUX_TYPES: Final = {"": 0, "container_t": 0, "container_init_t": 0, "container_kvm_t": 0, "container_engine_t": 31}
_VOLUMES: Final = frozenset({
    "configMap", "csi", "downwardAPI", "emptyDir", "ephemeral", "image", "persistentVolumeClaim", "projected", "secret",
})  # fmt: skip


class Violation(NamedTuple):
    """A violation of one control: the reason, such as ``privileged``, and details such as the containers concerned."""

    reason: str
    detail: str


@dataclass(frozen=True, slots=True)
class _Pod:
    """A pod that is checked against the standards of a minor version. ``secured`` are the containers that have a
    security context."""

    annotations: Mapping[str, str]
    spec: PodSpec
    containers: tuple[Any, ...]
    secured: tuple[Any, ...]
    version: int

    @property
    def is_windows(self) -> bool:
        """Whether the pod runs on Windows, so that controls for Linux do not apply."""
        return self.version >= 25 and self.spec.os.name == "windows"

    def named(self, is_bad: Callable[[Any], object]) -> list[str]:
        """Return the names of the containers for which ``is_bad`` is true."""
        return [one.name for one in self.containers if is_bad(one)]

    def contexts(self) -> Iterator[Any]:
        """Yield the security contexts of the pod and its containers."""
        yield self.spec.securityContext
        yield from (one.securityContext for one in self.secured)

    def setters(self, is_bad: Callable[[Any], object]) -> str:
        """Name the owners of the security contexts for which ``is_bad`` is true, such as ``pod and container "a"``."""
        names = [one.name for one in self.secured if is_bad(one.securityContext)]
        found = ["pod"] if is_bad(self.spec.securityContext) else []
        return " and ".join([*found, *([_listed("container", names)] if names else [])])


def violations(level: str, version: int, annotations: Mapping[str, str], spec: PodSpec) -> list[Violation]:
    """Return the violations of a level in a pod. ``version`` is the minor version of the standards."""
    if level == "privileged":
        return []
    ephemeral = (one.ephemeralContainerCommon for one in spec.ephemeralContainers)
    containers = (*spec.initContainers, *spec.containers, *ephemeral)
    secured = tuple(one for one in containers if one.HasField("securityContext"))
    pod = _Pod(annotations, spec, containers, secured, version)
    holding = [one for one in _CONTROLS if one.since <= version and (level == "restricted" or not one.is_restricted)]
    replaced = {one.replaces for one in holding}
    found = (one.check(pod) for one in holding if one.check not in replaced)
    return [one for one in found if one is not None]


def shared_storage(spec: PodSpec) -> Violation | None:
    """Report the volumes that name storage outside the pod's namespace, such as an NFS export.

    The node would mount it with its own rights, and it may hold the cluster's backups. ``baseline`` has its own
    control for ``hostPath``.
    """
    types = {volume.name: field.name for volume in spec.volumes for field, _ in volume.volumeSource.ListFields()}
    bad = {name: kind for name, kind in types.items() if kind not in _VOLUMES and kind != "hostPath"}
    if not bad:
        return None
    kinds = _quoted(sorted(set(bad.values())))
    return Violation(SHARED_STORAGE, f"{_listed('volume', list(bad))} must use a claim instead of {kinds}")


# -- baseline -------------------------------------------------------------------------------------------------------


def _app_armor(pod: _Pod) -> Violation | None:
    def is_bad(context: Any) -> bool:
        return context.HasField("appArmorProfile") and context.appArmorProfile.type not in _PROFILES

    annotations = sorted(
        f'{name}="{value}"'
        for name, value in pod.annotations.items()
        if name.startswith(_APP_ARMOR_ANNOTATION)
        and value not in ("", "runtime/default")
        and not value.startswith("localhost/")
    )
    values = [*sorted({one.appArmorProfile.type for one in pod.contexts() if is_bad(one)}), *annotations]
    if not values:
        return None
    by = [pod.setters(is_bad), _plural("annotation", annotations) if annotations else ""]
    return Violation(
        f"forbidden {_plural('AppArmor profile', values)}",
        f"{' and '.join(filter(None, by))} must not set AppArmor profile type to {_quoted(values)}",
    )


def _capabilities(pod: _Pod, allowed: frozenset[str] = _CAPABILITIES) -> Violation | None:
    def added(container: Any) -> set[str]:
        return set(container.securityContext.capabilities.add) - allowed

    names = pod.named(added)
    if not names:
        return None
    values = sorted(set().union(*map(added, pod.containers)))
    detail = f"{_listed('container', names)} must not include {_quoted(values)} in securityContext.capabilities.add"
    return Violation("non-default capabilities", detail)


def _host_image(pod: _Pod) -> Violation | None:
    names = pod.named(lambda one: one.image == HOST_IMAGE)
    detail = f'{_listed("container", names)} must not use image "{HOST_IMAGE}", which gives access to the node\'s files'
    return Violation("host image", detail) if names else None


def _host_namespaces(pod: _Pod) -> Violation | None:
    used = [f"{name}=true" for name in ("hostNetwork", "hostPID", "hostIPC") if getattr(pod.spec, name)]
    return Violation("host namespaces", ", ".join(used)) if used else None


def _host_paths(pod: _Pod) -> Violation | None:
    names = [one.name for one in pod.spec.volumes if one.volumeSource.HasField("hostPath")]
    return Violation("hostPath volumes", _listed("volume", names)) if names else None


def _host_ports(pod: _Pod) -> Violation | None:
    def ports(container: Any) -> set[str]:
        return {str(one.hostPort) for one in container.ports if one.hostPort}

    return _uses(pod, ports, "hostPort", "hostPort", quoted=False)


def _probe_hosts(pod: _Pod) -> Violation | None:
    def hosts(container: Any) -> set[str]:
        handlers = [getattr(container, name).handler for name in _PROBES if container.HasField(name)]
        if container.HasField("lifecycle"):
            handlers += container.lifecycle.postStart, container.lifecycle.preStop
        return {host for one in handlers for host in (one.httpGet.host, one.tcpSocket.host) if host}

    return _uses(pod, hosts, "probe or lifecycle host", "probe or lifecycle host")


def _privileged(pod: _Pod) -> Violation | None:
    names = pod.named(lambda one: one.securityContext.privileged)
    detail = f"{_listed('container', names)} must not set securityContext.privileged=true"
    return Violation("privileged", detail) if names else None


def _proc_mount(pod: _Pod) -> Violation | None:
    def is_bad(container: Any) -> bool:
        return container.securityContext.procMount not in ("", "Default")

    names = pod.named(is_bad)
    values = sorted({one.securityContext.procMount for one in pod.containers if is_bad(one)})
    detail = f"{_listed('container', names)} must not set securityContext.procMount to {_quoted(values)}"
    return Violation("procMount", detail) if names else None


def _selinux(pod: _Pod) -> Violation | None:
    def is_allowed(type_: str) -> bool:
        return _SELINUX_TYPES.get(type_, LATEST + 1) <= pod.version

    def is_bad(context: Any) -> bool:
        options = context.seLinuxOptions
        return bool(not is_allowed(options.type) or options.user or options.role)

    options = [one.seLinuxOptions for one in pod.contexts() if is_bad(one)]
    if not options:
        return None
    types = sorted({one.type for one in options if not is_allowed(one.type)})
    said = [f"{_plural('type', types)} {_quoted(types)}"] if types else []
    said += [f"{name} may not be set" for name in ("user", "role") if any(getattr(one, name) for one in options)]
    detail = f"{pod.setters(is_bad)} set forbidden securityContext.seLinuxOptions: {'; '.join(said)}"
    return Violation("seLinuxOptions", detail)


def _seccomp(pod: _Pod) -> Violation | None:
    if pod.version < 19:
        return _seccomp_annotations(pod)

    def is_bad(context: Any) -> bool:
        return context.HasField("seccompProfile") and context.seccompProfile.type not in _PROFILES

    values = sorted({one.seccompProfile.type for one in pod.contexts() if is_bad(one)})
    detail = f"{pod.setters(is_bad)} must not set securityContext.seccompProfile.type to {_quoted(values)}"
    return Violation("seccompProfile", detail) if values else None


def _seccomp_annotations(pod: _Pod) -> Violation | None:
    """Check the seccomp annotations, which standards before 1.19 use instead of fields."""
    names = [_SECCOMP_ANNOTATION, *(_SECCOMP_ANNOTATION_OF_CONTAINER + one.name for one in pod.containers)]
    values = {name: pod.annotations[name] for name in names if name in pod.annotations}
    bad = sorted(
        f'{name}="{value}"'
        for name, value in values.items()
        if value not in ("runtime/default", "docker/default") and not value.startswith("localhost/")
    )
    return Violation("seccompProfile", f"forbidden {_plural('annotation', bad)} {', '.join(bad)}") if bad else None


def _sysctls(pod: _Pod) -> Violation | None:
    names = [one.name for one in pod.spec.securityContext.sysctls]
    bad = [name for name in names if _SYSCTLS.get(name, LATEST + 1) > pod.version]
    return Violation("forbidden sysctls", ", ".join(bad)) if bad else None


def _windows_host_process(pod: _Pod) -> Violation | None:
    by = pod.setters(lambda context: context.windowsOptions.hostProcess)
    return (
        Violation("hostProcess", f"{by} must not set securityContext.windowsOptions.hostProcess=true") if by else None
    )


# -- restricted -----------------------------------------------------------------------------------------------------


def _privilege_escalation(pod: _Pod) -> Violation | None:
    def may_escalate(container: Any) -> bool:
        context = container.securityContext
        return context.allowPrivilegeEscalation or not context.HasField("allowPrivilegeEscalation")

    names = [] if pod.is_windows else pod.named(may_escalate)
    detail = f"{_listed('container', names)} must set securityContext.allowPrivilegeEscalation=false"
    return Violation("allowPrivilegeEscalation != false", detail) if names else None


def _all_capabilities_dropped(pod: _Pod) -> Violation | None:
    if pod.is_windows:
        return None
    names = pod.named(lambda one: "ALL" not in one.securityContext.capabilities.drop)
    said = [f'{_listed("container", names)} must set securityContext.capabilities.drop=["ALL"]'] if names else []
    added = _capabilities(pod, frozenset({"NET_BIND_SERVICE"}))
    said += [added.detail] if added is not None else []
    return Violation("unrestricted capabilities", "; ".join(said)) if said else None


def _volume_types(pod: _Pod) -> Violation | None:
    bad = {}
    for volume in pod.spec.volumes:
        kinds = [field.name for field, _ in volume.volumeSource.ListFields()] or ["unknown"]
        if kinds[0] not in _VOLUMES:
            bad[volume.name] = kinds[0]
    if not bad:
        return None
    types = sorted(set(bad.values()))
    verb = "uses" if len(bad) == 1 else "use"
    detail = f"{_listed('volume', list(bad))} {verb} {_plural('restricted volume type', types)} {_quoted(types)}"
    return Violation("restricted volume types", detail)


def _non_root(pod: _Pod) -> Violation | None:
    reason = "runAsNonRoot != true"
    by = pod.setters(lambda context: context.HasField("runAsNonRoot") and not context.runAsNonRoot)
    if by:
        return Violation(reason, f"{by} must not set securityContext.runAsNonRoot=false")
    if pod.spec.securityContext.runAsNonRoot:
        return None
    names = pod.named(lambda one: not one.securityContext.runAsNonRoot)
    detail = f"pod or {_listed('container', names)} must set securityContext.runAsNonRoot=true"
    return Violation(reason, detail) if names else None


def _user(pod: _Pod) -> Violation | None:
    by = pod.setters(lambda context: context.HasField("runAsUser") and context.runAsUser == 0)
    return Violation("runAsUser=0", f"{by} must not set runAsUser=0") if by else None


def _seccomp_set(pod: _Pod) -> Violation | None:
    if pod.is_windows:
        return None
    if (found := _seccomp(pod)) or pod.spec.securityContext.HasField("seccompProfile"):
        return found
    names = pod.named(lambda one: not one.securityContext.HasField("seccompProfile"))
    wanted = 'securityContext.seccompProfile.type to "RuntimeDefault" or "Localhost"'
    return Violation("seccompProfile", f"pod or {_listed('container', names)} must set {wanted}") if names else None


class _Control(NamedTuple):
    """A control of the standards.

    ``since`` is the first minor version that has the control. ``replaces`` is a less strict check that this control
    makes unnecessary.
    """

    check: Callable[[_Pod], Violation | None]
    since: int = 0
    is_restricted: bool = False
    replaces: Callable[[_Pod], Violation | None] | None = None


#: The controls, in the order in which kube-apiserver reports violations.
_CONTROLS: Final = (
    _Control(_app_armor),
    _Control(_capabilities),
    _Control(_host_namespaces),
    _Control(_host_paths),
    _Control(_host_ports),
    _Control(_probe_hosts, since=34),
    _Control(_privileged),
    _Control(_proc_mount),
    _Control(_selinux),
    _Control(_seccomp),
    _Control(_sysctls),
    _Control(_windows_host_process),
    _Control(_host_image),
    _Control(_privilege_escalation, since=8, is_restricted=True),
    _Control(_all_capabilities_dropped, since=22, is_restricted=True, replaces=_capabilities),
    _Control(_volume_types, is_restricted=True, replaces=_host_paths),
    _Control(_non_root, is_restricted=True),
    _Control(_user, since=23, is_restricted=True),
    _Control(_seccomp_set, since=19, is_restricted=True, replaces=_seccomp),
)


# -- messages -------------------------------------------------------------------------------------------------------


def _uses(
    pod: _Pod, values_of: Callable[[Any], set[str]], reason: str, what: str, *, quoted: bool = True
) -> Violation | None:
    """Report the containers that use forbidden values. ``values_of`` returns the forbidden values of a container."""
    names = pod.named(values_of)
    if not names:
        return None
    values = sorted(set().union(*map(values_of, pod.containers)))
    shown = _quoted(values) if quoted else ", ".join(values)
    verb = "uses" if len(names) == 1 else "use"
    return Violation(reason, f"{_listed('container', names)} {verb} {_plural(what, values)} {shown}")


def _quoted(items: Iterable[str]) -> str:
    return ", ".join(f'"{one}"' for one in items)


def _plural(noun: str, items: list[str]) -> str:
    return noun if len(items) == 1 else f"{noun}s"


def _listed(noun: str, names: list[str]) -> str:
    return f"{_plural(noun, names)} {_quoted(names)}"
