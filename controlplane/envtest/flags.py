"""Reads the flags of kube-apiserver.

A flag is honoured, or ignored because no test can see its effect, or refused. A suite must not pass because a flag was
silently dropped, so the few flags that may or may not matter cause a warning.
"""

from __future__ import annotations

import csv
import io
import ipaddress
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from controlplane.api.access.settings import AccessSettings
from controlplane.api.access.tokens import ISSUER
from controlplane.api.admission.addresses import NODE_PORTS
from controlplane.base.errors import ConfigError
from controlplane.base.formats.text import TextError, read_text
from controlplane.base.limits import MIB
from controlplane.envtest.plugins import OPTIONAL_PLUGINS, PluginSettings
from controlplane.kube.admission_plugins import PLUGINS
from controlplane.kube.users import AUTHENTICATED, UserInfo
from controlplane.replica.config import AuditConfig
from controlplane.transport.tls import TlsFiles

__all__ = ["ServerFlags", "read_flags"]

#: Flags that tune speed, logs and shutdown, or concern parts that do not exist here.
_IGNORED: Final = (
    "advertise-address", "aggregator-reject-forwarding-redirect", "allow-metric-labels*", "alsologtostderr",
    "apiserver-count", "audit-log-batch-*", "audit-log-compress", "audit-log-format", "audit-log-mode",
    "audit-log-truncate-*", "audit-log-version", "*-cache-*ttl", "contention-profiling", "coordinated-leadership-*",
    "debug-socket-path", "default-watch-cache-size", "delete-collection-workers", "disable-http2-serving",
    "disabled-metrics", "enable-aggregator-routing", "enable-bootstrap-token-auth", "enable-garbage-collector",
    "enable-logs-handler", "enable-priority-and-fairness", "endpoint-reconciler-type", "etcd-*-interval",
    "etcd-*-period", "etcd-*-timeout", "event-ttl", "external-hostname", "goaway-chance", "http2-max-*", "insecure-*",
    "kubelet-*", "lease-reuse-*", "livez-grace-period", "log-*", "logging-format", "logtostderr", "max-*-inflight",
    "max-connection-bytes-per-sec", "min-request-timeout", "peer-*", "permit-*-sharing", "profiling",
    "request-timeout", "service-account-extend-token-expiration", "service-account-key-file",
    "service-account-lookup", "service-account-signing-key-file", "show-hidden-metrics-*", "shutdown-*", "storage-*",
    "strict-transport-*", "tls-cipher-suites", "tls-min-version", "tracing-config-file", "v", "vmodule",
    "watch-cache*",
)  # fmt: skip
#: Flags without effect here, on which only some of the suites that set them depend.
_DOUBTFUL: Final = (
    "cors-allowed-origins", "emulat*", "encryption-provider-config-automatic-reload", "etcd-prefix",
    "etcd-servers-overrides", "feature-gates", "proxy-client-*", "requestheader-*", "runtime-config-emulation-*",
    "service-account-jwks-uri", "service-account-max-token-expiration",
)  # fmt: skip
#: Plugins that every cluster of ours runs, but kube-apiserver lacks or runs only if they are enabled.
_OFF_BY_DEFAULT: Final = frozenset({"NodeRestriction", "DefaultPodSecurity"})
#: Plugins that refuse nothing that NamespaceLifecycle would accept.
_WITHOUT_EFFECT: Final = frozenset({"AlwaysAdmit", "NamespaceExists"})
_TOKEN_FILE_BYTES_MAX: Final = MIB
_TRUE: Final = ("1", "t", "true")
_FALSE: Final = ("0", "f", "false")


@dataclass(frozen=True, slots=True)
class ServerFlags:
    """The parsed flags of kube-apiserver. ``address`` is ``host:port``; ``warnings`` name the ignored flags."""

    address: str
    cert_dir: Path
    tls: TlsFiles
    etcd_servers: tuple[str, ...]
    service_cidr: str
    node_ports: range
    access: AccessSettings
    plugins: PluginSettings
    audit: AuditConfig | None
    encryption: Path | None
    warnings: tuple[str, ...]

    @property
    def advertised(self) -> str:
        """The endpoint of the Service ``kubernetes``, which must not be the address that stands for all."""
        host, _, port = self.address.rpartition(":")
        return f"127.0.0.1:{port}" if host in ("0.0.0.0", "[::]") else self.address


def read_flags(words: Sequence[str], served: Collection[str]) -> ServerFlags:
    """Read a command line. ``served`` has the API versions that exist, such as ``apps/v1``.

    Raises:
        ConfigError: a flag is invalid, or cannot be honoured.
    """
    flags = _Flags(words)
    _check_api_versions(flags.items("runtime-config"), served)
    cert_dir = Path(flags.text("cert-dir", "/var/run/kubernetes"))
    certificate = flags.path("tls-cert-file") or cert_dir / "apiserver.crt"
    key = flags.path("tls-private-key-file") or cert_dir / "apiserver.key"
    host = flags.text("bind-address", "127.0.0.1")
    return ServerFlags(
        address=f"{f'[{host}]' if ':' in host else host}:{flags.number('secure-port', 6443)}",
        cert_dir=cert_dir,
        # The server's certificate has signed nothing, so without an authority no client certificate is accepted.
        tls=TlsFiles(flags.path("client-ca-file") or certificate, certificate, key),
        etcd_servers=tuple(flags.items("etcd-servers")),
        service_cidr=_address_range(flags.text("service-cluster-ip-range", "10.0.0.0/24")),
        node_ports=_port_range(flags.text("service-node-port-range")),
        access=_access(flags),
        plugins=_plugins(flags),
        audit=_audit(flags),
        encryption=flags.path("encryption-provider-config"),
        warnings=tuple(_judge_rest(flags.unread())),  # the last argument, because the others read flags
    )


class _Flags:
    """The values of a command line by name. A flag counts as honoured once it was read."""

    def __init__(self, words: Sequence[str]) -> None:
        self._values: dict[str, list[str]] = {}
        self._read: set[str] = set()
        awaiting = ""
        for word in filter(None, words):  # envtest's templates leave empty words
            if word.startswith("-"):
                name, has_value, value = word.lstrip("-").partition("=")
                name = name.replace("_", "-")
                self._values.setdefault(name, []).append(value if has_value else "true")
                awaiting = "" if has_value else name
            elif awaiting:
                self._values[awaiting][-1], awaiting = word, ""
            else:
                raise ConfigError(f"{word!r} is not a flag; want --NAME=VALUE")

    def all(self, name: str) -> list[str]:
        self._read.add(name)
        return self._values.get(name, [])

    def text(self, name: str, default: str = "") -> str:
        return (self.all(name) or [""])[-1] or default

    def path(self, name: str) -> Path | None:
        return Path(text) if (text := self.text(name)) else None

    def items(self, name: str) -> list[str]:
        return [item for value in self.all(name) for part in value.split(",") if (item := part.strip())]

    def number(self, name: str, default: int) -> int:
        text = self.text(name, str(default))
        if not text.isdecimal() or len(text) > 9:
            raise ConfigError(f"--{name}={text}: want a number from 0 to 999999999")
        return int(text)

    def is_on(self, name: str) -> bool:
        """Read a switch that is on by default."""
        text = self.text(name, "true").lower()
        if text not in (*_TRUE, *_FALSE):
            raise ConfigError(f"--{name}={text}: want true or false")
        return text in _TRUE

    def unread(self) -> list[str]:
        return [name for name, values in self._values.items() if name not in self._read and any(values)]


def _judge_rest(names: Sequence[str]) -> Iterator[str]:
    """Yield a warning for each doubtful flag. Raises ConfigError for a flag that must not be ignored."""
    for name in names:
        if any(fnmatchcase(name, pattern) for pattern in _DOUBTFUL):
            yield f"--{name} has no effect"
        elif not any(fnmatchcase(name, pattern) for pattern in _IGNORED):
            raise ConfigError(f"--{name} is unknown or not supported; remove it, or run this suite on kube-apiserver")


def _check_api_versions(settings: Sequence[str], served: Collection[str]) -> None:
    """Refuse a ``--runtime-config`` that switches on an API that does not exist here, or switches off one that does."""
    for setting in settings:
        name, _, value = setting.partition("=")
        is_wanted = value.lower() not in _FALSE
        if name in ("api/all", "api/ga", "api/beta", "api/alpha"):
            if not is_wanted and name in ("api/all", "api/ga"):
                raise ConfigError(f"--runtime-config={setting}: APIs cannot be switched off")
            continue
        version = "v1" if name.startswith(("api/v1", "/v1", "v1")) else "/".join(name.split("/")[:2])
        if is_wanted != (version in served):
            why = "is not served; there are only the stable APIs" if is_wanted else "cannot be switched off"
            raise ConfigError(f"--runtime-config={setting}: {version} {why}")


def _address_range(text: str) -> str:
    """Read the range of Services. As in kube-apiserver, any of its addresses may stand before the slash."""
    try:
        return str(ipaddress.IPv4Network(text, strict=False))
    except ValueError:
        raise ConfigError(f"--service-cluster-ip-range={text}: want one IPv4 range, such as 10.0.0.0/24") from None


def _port_range(text: str) -> range:
    """Read ``FIRST-LAST`` or ``FIRST+MORE``."""
    if not text:
        return NODE_PORTS
    first, sign, second = text.partition("+" if "+" in text else "-")
    if first.isdecimal() and second.isdecimal():
        ports = range(int(first), int(second) + 1 + (int(first) if sign == "+" else 0))
        if ports and ports[-1] <= 65_535:
            return range(max(1, ports.start), ports.stop)
    raise ConfigError(f"--service-node-port-range={text}: want FIRST-LAST, such as 30000-32767")


def _access(flags: _Flags) -> AccessSettings:
    modes = frozenset(flags.items("authorization-mode") or ["AlwaysAllow"])
    if not modes <= {"Node", "RBAC", "AlwaysAllow", "AlwaysDeny"} or modes.isdisjoint({"RBAC", "AlwaysAllow"}):
        named = ",".join(sorted(modes))
        raise ConfigError(f"--authorization-mode={named}: want RBAC or AlwaysAllow, which Node may accompany")
    tokens = flags.path("token-auth-file")
    issuers = flags.all("service-account-issuer") or [ISSUER]
    return AccessSettings(
        modes=modes,
        anonymous=flags.is_on("anonymous-auth") and "AlwaysAllow" not in modes,
        implied_groups=False,
        static_tokens={} if tokens is None else _static_tokens(tokens),
        issuer=issuers[0],
        audiences=tuple(flags.items("api-audiences") or issuers),
    )


def _static_tokens(path: Path) -> dict[str, UserInfo]:
    """Read a CSV file with the columns token, user, uid and, optionally, groups."""
    try:
        rows = csv.reader(io.StringIO(read_text(path, bytes_max=_TOKEN_FILE_BYTES_MAX), newline=""), strict=True)
        users = {}
        for row in filter(None, rows):
            if len(row) < 3:
                raise ConfigError(f'--token-auth-file: {path}, line {rows.line_num}: want TOKEN,USER,UID,"GROUP,..."')
            groups = row[3].split(",") if len(row) > 3 and row[3] else []
            users[row[0]] = UserInfo(row[1], tuple(dict.fromkeys((*groups, AUTHENTICATED))), row[2])
    except TextError as error:
        raise ConfigError(f"--token-auth-file: {error}") from error
    except csv.Error as error:
        raise ConfigError(f"--token-auth-file: {path} is not valid CSV: {error}") from error
    users.pop("", None)
    return users


def _plugins(flags: _Flags) -> PluginSettings:
    enabled, disabled = set(flags.items("enable-admission-plugins")), set(flags.items("disable-admission-plugins"))
    for name in sorted(enabled & disabled):
        raise ConfigError(f"{name} is in both --enable-admission-plugins and --disable-admission-plugins")
    for name in sorted(enabled.difference(PLUGINS, OPTIONAL_PLUGINS, _WITHOUT_EFFECT)):
        known = ", ".join(sorted((*PLUGINS, *OPTIONAL_PLUGINS)))
        raise ConfigError(f"--enable-admission-plugins: there is no {name!r}; there are {known}")
    return PluginSettings(
        enabled=frozenset(enabled.intersection(OPTIONAL_PLUGINS)),
        disabled=frozenset(disabled.union(_OFF_BY_DEFAULT - enabled).intersection(PLUGINS)),
        allows_privileged=flags.is_on("allow-privileged"),
        not_ready_s=flags.number("default-not-ready-toleration-seconds", 300),
        unreachable_s=flags.number("default-unreachable-toleration-seconds", 300),
    )


def _audit(flags: _Flags) -> AuditConfig | None:
    policy, log = flags.path("audit-policy-file"), flags.text("audit-log-path")
    size, backups, age = (flags.number(f"audit-log-{name}", 0) for name in ("maxsize", "maxbackup", "maxage"))
    return AuditConfig(policy, log, size or 100, backups, age) if policy is not None and log else None
