"""Creates a pod's ``/etc/resolv.conf``, ``/etc/hosts`` and ``/etc/hostname``, which contain its resolvers and names.

If a volume of the pod covers one of these files, the volume takes precedence. If pods cannot connect to the node's DNS
server, ``hosts`` also contains the Services.

A container with the host's files gets the files at the places of the host's files, and only if the host has them. It
also gets an ``nsswitch.conf`` if the C library would use other sources than ``resolv.conf`` according to the host's
file.

A container with the files of an image gets only the node's own DNS server. Many images use musl, which asks all
resolvers at once, and accepts the first answer, even if it says that the name does not exist.
"""

from __future__ import annotations

import logging
import os
import platform
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from controlplane.base.host.inotify import OPEN, Inotify
from controlplane.base.host.low_ports import on_host
from controlplane.pb.k8s.core_v1_pb2 import Pod, Service
from node.dns.cluster_names import DOMAIN
from node.dns.dns_server import PORT
from node.layout import Layout
from node.runtime.base import HOST_IMAGE, Mount

__all__ = [
    "PodNames",
    "Resolver",
    "host_resolver",
    "hostname_of",
    "hosts_file",
    "lookups",
    "resolver_of",
    "why_hostname_invalid",
]

log = logging.getLogger("quarterdeck.dns")

#: The C library ignores further resolvers.
_NAMESERVERS_MAX: Final = 3
_FILE_BYTES_MAX: Final = 1 << 20
_HOSTNAME_MAX: Final = 63
#: The kernel's limit for a host name.
_FQDN_MAX: Final = 64
#: musl asks all resolvers at once and accepts the first answer, so there may be no other resolver beside the node's.
_ONE_BY_ONE: Final = platform.libc_ver()[0] == "glibc"
#: The lines with which a kubelet begins the ``hosts`` file of a pod that has its own network.
_LOCALHOST: Final = (
    "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n"
    "fe00::0\tip6-localnet\nfe00::0\tip6-mcastprefix\nfe00::1\tip6-allnodes\nfe00::2\tip6-allrouters\n"
)
#: The first line of ``hosts``. It tells users and programs that the file is managed.
_MANAGED: Final = "# Kubernetes-managed hosts file."
_MANAGED_HOST: Final = "# Kubernetes-managed hosts file (host network)."
#: A separate file, because a pod may have containers with and without images.
_FOR_IMAGES: Final = "resolv.conf.image"
#: An empty file that pods lack if a release up to 0.7.0 has started them. Such pods keep the machine's names.
_OWN_NAMES: Final = "own-names"


@dataclass(frozen=True, slots=True)
class Resolver:
    """The content of a ``resolv.conf``. An option without a value maps to an empty text."""

    nameservers: tuple[str, ...] = ()
    searches: tuple[str, ...] = ()
    options: Mapping[str, str] = field(default_factory=dict)

    def text(self) -> str:
        """Return the text of the file."""
        options = [f"{name}:{value}" if value else name for name, value in self.options.items()]
        lines = [f"nameserver {one}" for one in self.nameservers[:_NAMESERVERS_MAX]]
        lines += [
            f"{key} {' '.join(words)}" for key, words in (("search", self.searches), ("options", options)) if words
        ]
        return "".join(f"{line}\n" for line in lines)


def host_resolver(path: Path = Path("/etc/resolv.conf")) -> Resolver:
    """Read the host's current ``resolv.conf``. Without a nameserver, the host itself is the resolver, as for the C
    library."""
    nameservers, searches, options = list[str](), tuple[str, ...](), dict[str, str]()
    for line in _read(path).splitlines():
        key, *words = line.split() or [""]
        if key == "nameserver" and words:
            nameservers.append(words[0])
        elif key in ("search", "domain"):
            searches = tuple(words)
        elif key == "options":
            for word in words:
                name, _, value = word.partition(":")
                options[name] = value
    return Resolver(tuple(nameservers) or ("127.0.0.1",), searches, options)


def _read(path: Path) -> str:
    try:
        with open(path, "rb") as file:
            return file.read(_FILE_BYTES_MAX).decode(errors="replace")
    except OSError:  # the file does not exist or is not readable; the C library ignores that, too
        return ""


def resolver_of(pod: Pod, host: Resolver, agent: str) -> Resolver | None:
    """Return the resolver settings of a pod. None if they are those of the host. ``agent`` is the address of the node's
    DNS server, and empty if there is none."""
    spec, config = pod.spec, pod.spec.dnsConfig
    policy = spec.dnsPolicy or "ClusterFirst"
    if policy == "ClusterFirst" and spec.hostNetwork:
        policy = "Default"
    if policy == "None":
        host, agent = Resolver(), ""
    elif policy == "Default":
        agent = ""
    if policy != "None" and not agent and not spec.HasField("dnsConfig"):
        return None
    # Earlier releases did not validate these texts, because they had no effect.
    nameservers, searches = _words(config.nameservers), _words(config.searches)
    options = {one.name: one.value for one in config.options if len(_words((one.name, one.value or "-"))) == 2}
    if not agent:
        nameservers, searches = (*host.nameservers, *nameservers), (*host.searches, *searches)
        return Resolver(_unique(nameservers), _unique(searches), {**host.options, **options})
    # The host's resolvers come last, and are used only while the agent does not run.
    domain = ".".join(DOMAIN)
    cluster = (f"{pod.metadata.namespace}.svc.{domain}", f"svc.{domain}", domain)
    return Resolver(
        _unique((agent, *nameservers, *(host.nameservers if _ONE_BY_ONE else ()))),
        _unique((*cluster, *host.searches, *searches)),
        {**host.options, "ndots": "5", **options},
    )


def lookups(host: str) -> str:
    """Return an ``nsswitch.conf`` that looks up names in ``hosts`` and ``resolv.conf``. systemd-resolved is removed
    because it knows only the host's resolvers, and multicast DNS because it handles all names in ``.local``."""
    lines = host.splitlines(keepends=True)
    for index, line in enumerate(lines):
        key, colon, rest = line.partition("#")[0].partition(":")
        if key.strip() == "hosts" and colon:
            # A source can have an action, for example: resolve [!UNAVAIL=return]
            sources = re.findall(r"[^\s\[\]]+(?:\s*\[[^\]]*\])*", rest)
            kept = [one for one in sources if not one.startswith(("resolve", "mdns"))]
            has_dns = any(one.startswith("dns") for one in kept)
            if kept != sources:
                lines[index] = f"hosts: {' '.join(kept if has_dns else [*kept, 'dns'])}\n"
    return "".join(lines)


def _words(texts: Sequence[str]) -> tuple[str, ...]:
    return tuple(text for text in texts if text.split() == [text])


def _unique(texts: Sequence[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(texts))


def hostname_of(pod: Pod) -> str:
    """Return the host name that the pod's programs see. Empty if the pod has the host's network and so its name."""
    if pod.spec.hostNetwork:
        return ""
    names = _names_of(pod)
    return names[0] if pod.spec.setHostnameAsFQDN and len(names[0]) <= _FQDN_MAX else names[-1]


def why_hostname_invalid(pod: Pod) -> str:
    """Return why the pod cannot have the host name that it requests. Empty if it can."""
    if pod.spec.hostNetwork or not pod.spec.setHostnameAsFQDN or len(full := _names_of(pod)[0]) <= _FQDN_MAX:
        return ""
    return f"setHostnameAsFQDN: FQDN {full} is too long: it has {len(full)} characters, and the limit is {_FQDN_MAX}"


def _names_of(pod: Pod) -> tuple[str, ...]:
    """Return the pod's fully qualified name, if it has one, and its short name."""
    spec = pod.spec
    if spec.hostnameOverride:
        return (spec.hostnameOverride,)
    short = spec.hostname or pod.metadata.name[:_HOSTNAME_MAX].rstrip("-.")
    if not spec.subdomain:
        return (short,)
    return ".".join((short, spec.subdomain, pod.metadata.namespace, "svc", *DOMAIN)), short


def hosts_file(pod: Pod, ip: str, host: str) -> str:
    """Return the content of ``hosts`` in a kubelet's format. ``host`` is the host's file, if the pod gets it."""
    aliases = "".join(_hosts_line(alias.ip, *alias.hostnames) for alias in pod.spec.hostAliases)
    if aliases:
        aliases = f"\n# Entries added by HostAliases.\n{aliases}"
    if pod.spec.hostNetwork:
        return f"{_MANAGED_HOST}\n{host or _LOCALHOST}{aliases}"
    return f"{_MANAGED}\n{_LOCALHOST}{_hosts_line(ip, *_names_of(pod))}{aliases}{host}"


def _hosts_line(*words: str) -> str:
    return "\t".join(words) + "\n" if len(_words(words)) == len(words) > 1 else ""


def service_lines(services: Iterable[Service], namespace: str) -> str:
    """Return the lines of ``hosts`` for all Services with an address, with the names that a pod in this namespace can
    use. Endpoints are not included."""
    lines = []
    for service in services:
        ip, own = service.spec.clusterIP, service.metadata.namespace == namespace
        if ip not in ("", "None"):
            full = (service.metadata.name, service.metadata.namespace, "svc", *DOMAIN)
            lines.append(" ".join([ip, *(".".join(full[:parts]) for parts in (5, 3, 2, 1)[: 4 if own else 3])]))
    return "".join(f"{line}\n" for line in sorted(lines))


class PodNames:
    """Creates the files.

    Args:
        agent: returns the current address of the node's DNS server; empty: there is none.
        etc: the directory of the host's files.
        resolved: the file in which systemd-resolved lists the resolvers that it asks.
        services: returns the known Services; None: they are not known yet.
        own_network: the container runtime gives pods their own network, and also creates ``/etc/hostname``.
    """

    def __init__(
        self,
        layout: Layout,
        agent: Callable[[], str],
        etc: Path = Path("/etc"),
        services: Callable[[], Iterable[Service] | None] = tuple,
        *,
        own_network: bool = False,
        resolved: Path = Path("/run/systemd/resolve/resolv.conf"),
    ) -> None:
        self._resolved = resolved
        self._layout = layout
        self._agent = agent
        self._etc = etc
        self._services = services
        self._own_network = own_network
        self._warned = False
        #: Whether ``hosts`` files of pods may contain Services. At first, files of an earlier agent may.
        self._listed = True
        #: The pods whose ``hosts`` files a fault has emptied, each with the file's watch if it has one.
        self._hidden: dict[str, int | None] = {}
        self._inotify: Inotify | None = None

    def make(self, pod: Pod, ip: str, volumes: Sequence[Mount], *, has_image: bool = False) -> list[Mount]:
        """Write the files, and return their mounts. ``volumes`` are the mounts of the container. Raises OSError."""
        directory = self._layout.etc(pod.metadata.uid)
        directory.mkdir(exist_ok=True)
        if not (directory / "hosts").exists():
            _write(directory / _OWN_NAMES, b"")
        mounts = []
        for name, text in (self._image_files if has_image else self._host_files)(pod, ip):
            path = f"/etc/{name}" if has_image else os.path.realpath(self._etc / name)
            covered = (volume.path if has_image else os.path.realpath(volume.path) for volume in volumes)
            if not (has_image or os.path.isfile(path)) or any(Path(path).is_relative_to(one) for one in covered):
                continue
            source = directory / (_FOR_IMAGES if has_image and name == "resolv.conf" else name)
            _write(source, text.encode(errors="replace"))
            mounts.append(Mount(path, source, relabel=True))
        return mounts

    def follow(self, pods: Iterable[tuple[Pod, str]]) -> None:
        """Update the Services in the ``hosts`` files of running pods. ``pods`` contains each pod with its address."""
        if not self._listed or self._services() is None:
            return
        self._listed = False
        for pod, ip in pods:
            path = self._layout.etc(pod.metadata.uid) / "hosts"
            try:
                if path.exists() and pod.metadata.uid not in self._hidden:
                    _write(path, self._hosts(pod, ip).encode(errors="replace"))
            except OSError as error:
                self._listed = True  # the next call tries again
                log.warning("event=hosts-not-written pod=%s why=%r", pod.metadata.name, str(error))

    def hide_services(self, pods: Sequence[tuple[Pod, str]], uids: Collection[str]) -> list[str]:
        """Keep the Services out of the ``hosts`` files of exactly the pods with these UIDs, as a failure of DNS for
        pods without a DNS server. Return those that have read their file since the last call."""
        opened = self._inotify.read_watches() if self._inotify else set()
        shown = self._hidden.keys() - uids
        for pod, ip in pods:
            uid, path = pod.metadata.uid, self._layout.etc(pod.metadata.uid) / "hosts"
            if uid in uids and uid not in self._hidden and path.exists() and not self._reached(pod):
                self._hidden[uid] = None
                _write(path, self._hosts(pod, ip).encode(errors="replace"))
                self._hidden[uid] = self._watch_readers(path)
        for uid in shown:
            watch = self._hidden.pop(uid)
            if self._inotify and watch is not None:
                self._inotify.remove_watch(watch)
        if shown:
            self._listed = True
            self.follow(pods)
        return [uid for uid, watch in self._hidden.items() if watch in opened]

    def _watch_readers(self, path: Path) -> int | None:
        try:
            self._inotify = self._inotify or Inotify()
            return self._inotify.add_watch(path, OPEN)
        except OSError as error:  # the fault still works, but its lookups are not counted
            log.warning("event=hosts_not_watched path=%s why=%r", path, str(error))
            return None

    def _hosts(self, pod: Pod, ip: str) -> str:
        spec = pod.spec
        # The machine's programs have the machine's configuration, which may use its names.
        of_machine = (
            spec.hostNetwork
            or any(one.image == HOST_IMAGE for one in (*spec.initContainers, *spec.containers))
            or not (self._own_network or (self._layout.etc(pod.metadata.uid) / _OWN_NAMES).exists())
        )
        text = hosts_file(pod, ip, _read(self._etc / "hosts") if of_machine else "")
        asks_cluster = spec.dnsPolicy in ("", "ClusterFirst") and not spec.hostNetwork
        if self._reached(pod) or not (asks_cluster or spec.dnsPolicy == "ClusterFirstWithHostNet"):
            return text
        self._listed = True
        services = None if pod.metadata.uid in self._hidden else self._services()
        return f"{text.rstrip()}\n{service_lines(services or (), pod.metadata.namespace)}"

    def _reached(self, pod: Pod) -> str:
        """Return the address of the node's DNS server if the pod can connect to it. A pod with its own network cannot
        use the host's loopback addresses if it runs in a container runtime."""
        agent = self._agent()
        if not self._on_usual_port() and not self._reaches_moved_port(pod.metadata.uid, agent):
            return ""
        if not self._own_network or pod.spec.hostNetwork or not agent.startswith("127."):
            return agent
        if not self._warned:
            self._warned = True
            log.warning(
                "event=dns-on-loopback address=%s: pods have their own network, so they resolve Services only with "
                "/etc/hosts. Set --dns-address to an address of this host that pods can connect to",
                agent,
            )
        return ""

    def _reaches_moved_port(self, uid: str, agent: str) -> bool:
        """Return whether a pod can use a DNS server whose port is moved. The pod needs its own network for that.

        A pod that has started without this server never gets it, because the networks of releases before 0.4.0 do not
        move ports.
        """
        written = _read(self._layout.etc(uid) / _FOR_IMAGES)
        return self._layout.pod_network(uid).exists() and (not written or agent in written.split())

    def _on_usual_port(self) -> str:
        """Return the address of the node's DNS server if it has port 53 on the host, and otherwise an empty text."""
        agent = self._agent()
        return agent if on_host(agent, PORT) == (agent, PORT) else ""

    def _has_own_loopback(self, pod: Pod) -> bool:
        if self._own_network:
            return not pod.spec.hostNetwork
        uid = pod.metadata.uid
        return self._layout.pod_network(uid).exists() or self._layout.routed_network(uid).exists()

    def _host_resolver(self, pod: Pod) -> Resolver:
        """Return the host's resolver settings, with name servers that the pod can reach.

        A pod with its own network cannot reach a cache on the host's loopback interface, such as systemd-resolved. It
        gets the resolvers behind that cache, as from kubeadm, or else the node's DNS server, which asks the cache.
        """
        host = host_resolver(self._etc / "resolv.conf")
        if not self._has_own_loopback(pod):
            return host
        reachable = _not_on_loopback(host) or _not_on_loopback(host_resolver(self._resolved))
        return replace(host, nameservers=reachable or _words([self._reached(pod)]) or host.nameservers)

    def _host_files(self, pod: Pod, ip: str) -> Iterator[tuple[str, str]]:
        host = self._host_resolver(pod)
        resolver = resolver_of(pod, host, self._on_usual_port())
        if resolver is None and self._has_own_loopback(pod):
            resolver = host
        if resolver is not None:
            yield "resolv.conf", resolver.text()
            before = _read(self._etc / "nsswitch.conf")
            if (after := lookups(before)) != before:
                yield "nsswitch.conf", after
        yield "hosts", self._hosts(pod, ip)
        if hostname := hostname_of(pod):
            yield "hostname", f"{hostname}\n"

    def _image_files(self, pod: Pod, ip: str) -> Iterator[tuple[str, str]]:
        agent, host = self._reached(pod), self._host_resolver(pod)
        resolver = resolver_of(pod, replace(host, nameservers=()), agent)
        if resolver is None or agent not in resolver.nameservers:
            resolver = resolver_of(pod, host, agent) or host
        yield "resolv.conf", resolver.text()
        yield "hosts", self._hosts(pod, ip)
        if not self._own_network:
            yield "hostname", f"{hostname_of(pod) or platform.node()}\n"


def _not_on_loopback(resolver: Resolver) -> tuple[str, ...]:
    return tuple(one for one in resolver.nameservers if not one.startswith("127.") and one not in ("::1", "0.0.0.0"))


def _write(path: Path, data: bytes) -> None:
    """Write a file in place, because running containers have mounted this very file. All users in the pod can read
    it."""
    if not path.exists() or path.read_bytes() != data:
        path.write_bytes(data)
        path.chmod(0o644)
