"""TLS between all components. Contexts and credentials are created from three files, which can be renewed without a
restart.

Both sides must present a certificate from the cluster's certificate authority. Without one, the handshake fails before
any data is read. The minimum version is TLS 1.2. Sessions are never resumed, so every connection verifies the
certificate again and an expired certificate cannot be used.

A :class:`Reloader` manages the files of one process. Its contexts remain usable after a renewal. A server context from
:meth:`Reloader.server` uses the latest files for each new handshake, including the certificate authority. A client gets
a new context for each connection, from :attr:`Reloader.client` or :meth:`Reloader.channel_credentials`. If the files
are damaged or do not match, for example in the middle of a renewal, the old ones stay in use. In that case an error is
logged, and the files are read again later.

Handlers get the caller's certificate from ``context.auth_context()``, as in grpcio. This is a mapping from the keys
``transport_security_type``, ``x509_common_name``, ``x509_subject_alternative_name`` and ``x509_pem_cert`` to sequences
of bytes, and is empty without TLS. :func:`auth_context_of` creates it from an SSL object, and :func:`caller_of` reads
the identity from it.
"""

from __future__ import annotations

import asyncio
import functools
import ipaddress
import logging
import ssl
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol, cast

import grpc
from prometheus_client import Counter, Gauge

from controlplane.base.clock import Clock, SystemClock, next_tick
from controlplane.base.errors import Code, ConfigError, StatusError
from controlplane.base.files.presence import is_file
from controlplane.base.security.identity import Identity, IdentityError
from controlplane.base.security.revocations import Revocations

if TYPE_CHECKING:
    from controlplane.base.security.pki import Certificate


EXPIRY_SECONDS = Gauge(
    "quarterdeck_certificate_expiry_timestamp_seconds",
    "When a certificate in use ends, seconds since 1970: this process's own (leaf) and its CA's (ca).",
    ["certificate"],
)
RELOADS = Counter("quarterdeck_certificate_reloads_total", "Changed certificate files read, by result.", ["result"])
REFUSED = Gauge("quarterdeck_certificate_files_refused", "1 while the changed certificate files are invalid.")
DENIED = Counter(
    "quarterdeck_requests_denied_total", "Calls refused for who made them, before any handler.", ["kind", "service"]
)


_log = logging.getLogger("quarterdeck.tls")

#: The ALPN name of HTTP/2, which gRPC uses (RFC 9113, section 3.2).
GRPC_PROTOCOL: Final = "h2"
REVOKED: Final = "its certificate was revoked"
#: Interval between checks for changed files.
_CHECK_PERIOD_S: Final = 2.0
#: If a certificate in use expires within this time, a warning is logged repeatedly.
_EXPIRES_SOON_S: Final = 7 * 86_400.0
_SAY_AGAIN_S: Final = 3_600.0
#: Maximum number of cached client certificates. Each takes about two kilobytes, but parsing it takes longer than many
#: calls. With fewer than a port may have connections, each periodic check would parse them all again.
_REMEMBERED_MAX: Final = 20_000


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The PEM files of a process: certificate authority, certificate and key. The first file may contain several
    authorities."""

    ca: Path
    cert: Path
    key: Path

    @classmethod
    def of(cls, ca: Path | None, cert: Path | None, key: Path | None) -> TlsFiles | None:
        """Create the object from three options. If all are missing, the result is None, which means no TLS. Raises
        ConfigError if only some are missing."""
        if ca is None and cert is None and key is None:
            return None
        if ca is None or cert is None or key is None:
            raise ConfigError("TLS needs three files: the CA certificate, a certificate and its key")
        return cls(ca, cert, key)

    @property
    def revoked(self) -> Path:
        """The file with revocation lists (PEM). It is optional, but if it exists, it must have one list for each
        authority. The lists are in a separate file, because clients of etcd expect only certificates in ``ca``."""
        return self.ca.with_name(f"{self.ca.name}.crl")

    def absolute(self) -> TlsFiles:
        """The same files with absolute paths, for a process with another working directory."""
        return TlsFiles(self.ca.absolute(), self.cert.absolute(), self.key.absolute())


def revoked_names_of(ca: Path) -> Path:
    """Return the file with the revoked names that belongs to a file of authorities."""
    return ca.with_name(f"{ca.name}.revoked")


class ServerContext(ssl.SSLContext):
    """The TLS context of a listening port, which may be open for longer than its certificates are valid.

    Attributes:
        authorities: the trusted certificate authorities and their revocation lists.
        refuses: returns why an existing connection would no longer be accepted, or an empty string if it still would.
        is_revoked: whether the name of a connection's certificate is revoked. OpenSSL does not check that.
        on_change: a port adds a function that checks its open connections.
    """

    authorities: bytes = b""
    refuses: Callable[[ssl.SSLObject], str]
    is_revoked: Callable[[ssl.SSLObject], bool]
    on_change: list[Callable[[], None]]


def server_context(files: TlsFiles, *, protocols: Sequence[str] = (GRPC_PROTOCOL,)) -> ssl.SSLContext:
    """Create a context for a port that requires client certificates. ``protocols`` are the protocols to offer in ALPN.

    Raises:
        ConfigError: a file is missing or damaged, or the files do not match.
    """
    return _context(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), files, protocols)


def client_context(files: TlsFiles, *, protocols: Sequence[str] = ()) -> ssl.SSLContext:
    """Create a context for client connections. The server's certificate must come from the authority and contain the
    host name or address of the server.

    Raises:
        ConfigError: a file is missing or damaged, or the files do not match.
    """
    return _context(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), files, protocols)


def _context[C: ssl.SSLContext](context: C, files: TlsFiles, protocols: Sequence[str]) -> C:
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_mode = ssl.CERT_REQUIRED
    context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_COMPRESSION | ssl.OP_NO_RENEGOTIATION
    if context.protocol is ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0
    if protocols:
        context.set_alpn_protocols(list(protocols))
    try:
        context.load_verify_locations(cafile=files.ca)
        if is_file(files.revoked):
            context.load_verify_locations(cafile=files.revoked)
            context.verify_flags |= ssl.VerifyFlags.VERIFY_CRL_CHECK_LEAF
        context.load_cert_chain(files.cert, files.key)
    except OSError as error:  # this includes ssl.SSLError
        raise ConfigError(
            f"TLS files {files.ca}, {files.cert}, {files.key}: {error.strerror or error}; "
            "check them with `qd certs show`, or replace them with `qd certs renew`"
        ) from error
    return context


def _read_certificate(certificate: bytes) -> Certificate:
    from controlplane.base.security.pki import read_certificate  # imported late, because only TLS needs cryptography

    return read_certificate(certificate)


def warn_if_open(port: str, host: str) -> None:
    """Log a warning if other machines can reach a port without TLS."""
    try:
        alone = ipaddress.ip_address(host).is_loopback
    except ValueError:
        alone = host == "localhost"
    if not alone:
        _log.warning(
            "event=no_tls port=%s host=%s; everybody who can connect to this address can read and write everything: "
            "give --tls-ca, --tls-cert and --tls-key (`qd certs` makes them)", port, host or "*",
        )  # fmt: skip


def _authorities(files: TlsFiles) -> bytes:
    return files.ca.read_bytes() + (files.revoked.read_bytes() if is_file(files.revoked) else b"")


def _issuers(authorities: bytes, certificate: bytes) -> list[Certificate]:
    from controlplane.base.security.pki import issuers_of

    return issuers_of(authorities, certificate)


def _issued(authorities: bytes, certificate: bytes) -> bool:
    from controlplane.base.security.pki import issued_by

    return issued_by(authorities, certificate)


def identity_of(certificate: bytes) -> Identity:
    """The identity in a certificate (PEM or DER) that was verified in a handshake.

    Raises:
        IdentityError: the certificate does not name a member, node or user.
    """
    try:
        return _read_certificate(certificate).identity
    except ConfigError as error:
        raise IdentityError(str(error)) from error


@functools.lru_cache(maxsize=_REMEMBERED_MAX)
def _named(certificate: bytes) -> Certificate | None:
    try:
        return _read_certificate(certificate)
    except ConfigError:  # a certificate without exactly one common name authenticates nobody
        return None


def auth_context_of(ssl_object: ssl.SSLObject | ssl.SSLSocket | None) -> Mapping[str, Sequence[bytes]]:
    """The caller's certificate in the form of grpcio's ``auth_context()``, or an empty mapping without TLS."""
    der = ssl_object.getpeercert(binary_form=True) if ssl_object is not None else None
    return {} if der is None else _auth_context(der)


@functools.lru_cache(maxsize=_REMEMBERED_MAX)
def _auth_context(der: bytes) -> Mapping[str, Sequence[bytes]]:
    found = _read_certificate(der)
    return {
        "transport_security_type": [b"ssl"],
        "x509_common_name": [found.common_name.encode()],
        "x509_subject_alternative_name": [name.encode() for name in found.names],
        "x509_pem_cert": [ssl.DER_cert_to_PEM_cert(der).encode()],
    }


@dataclass(frozen=True, slots=True)
class _Loaded:
    """The content of the files at one time, after validation."""

    stamp: object
    authorities: bytes
    ca: bytes
    cert: bytes
    key: bytes
    leaf: Certificate
    authority: Certificate
    identity: Identity
    client: ssl.SSLContext


class Reloader:
    """The TLS files of a process, which are read again when they change.

    Each process needs one instance. :meth:`run` checks the files periodically. Without it, :attr:`client` and
    :meth:`channel_credentials` still use new files, because they check at every call.

    Raises:
        ConfigError: a file is missing or damaged, the files do not match, or the certificate does not name a member,
            node or user.
    """

    def __init__(self, files: TlsFiles, *, clock: Clock | None = None) -> None:
        self.files = files
        self._clock = clock or SystemClock()
        self._servers: dict[tuple[str, ...], ServerContext] = {}
        self._listening: list[ServerContext] = []
        self._refused: object = None
        #: Certificate of a caller -> its expiry time, and whether a current authority issued it.
        self._seen: dict[bytes, tuple[float, bool]] = {}
        self._warned_s = float("-inf")
        self._channel: tuple[_Loaded, grpc.ChannelCredentials] | None = None
        self._now = self._load()
        self._note()
        self._names_file = revoked_names_of(files.ca)
        #: The revoked names in the file, and those from :meth:`learn`. A change makes a new object.
        self.revocations = Revocations.load(self._names_file)
        self._synced: object = (None, Revocations())
        self._sync_error = ""

    @property
    def identity(self) -> Identity:
        """The identity in the certificate of this process."""
        return self._now.identity

    @property
    def certificate(self) -> Certificate:
        """The certificate of this process."""
        return self._now.leaf

    @property
    def authorities(self) -> bytes:
        """The certificate authorities that this process trusts, as PEM."""
        return self._now.ca

    @property
    def client(self) -> ssl.SSLContext:
        """The current context for client connections. Callers must get it again for each connection."""
        self.check()
        return self._now.client

    def server(self, *protocols: str) -> ServerContext:
        """Create a context for a listening port. Every handshake uses the latest files."""
        self._servers[protocols] = self._server(protocols)
        # OpenSSL calls this at every handshake, even if the client sends no host name. The callback
        # then selects the latest context.
        listening = self._server(protocols)
        listening.sni_callback = lambda connection, _name, _context: self._newest(connection, protocols)
        listening.refuses, listening.is_revoked, listening.on_change = self.refuses, self.is_revoked, []
        self._listening.append(listening)
        return listening

    def _server(self, protocols: tuple[str, ...]) -> ServerContext:
        context = _context(ServerContext(ssl.PROTOCOL_TLS_SERVER), self.files, protocols)
        context.authorities = _authorities(self.files)
        return context

    def refuses(self, connection: ssl.SSLObject) -> str:
        """Why an existing connection to a port of :meth:`server` would no longer be accepted, or an empty string if it
        still would."""
        der = connection.getpeercert(binary_form=True)
        if der is None:
            return ""
        if self.has_revoked(der):
            return REVOKED
        context = connection.context
        same = isinstance(context, ServerContext) and context.authorities == self._now.authorities
        known = self._seen.get(der)
        if known is None:
            if len(self._seen) >= _REMEMBERED_MAX:
                self._seen.clear()
            known = self._seen[der] = (_read_certificate(der).not_after_s, same or _issued(self._now.authorities, der))
        not_after_s, issued = known
        if self._clock.wall_ms() / 1000 >= not_after_s:
            return "its certificate has expired"
        return "" if same or issued else "its certificate was revoked, or its CA was replaced"

    def is_revoked(self, connection: ssl.SSLObject) -> bool:
        """Whether the peer's certificate has a revoked name."""
        der = connection.getpeercert(binary_form=True) if self.revocations else None
        return der is not None and self.has_revoked(der)

    def has_revoked(self, certificate: bytes) -> bool:
        """Whether a certificate (PEM or DER) has a revoked name."""
        found = _named(certificate) if self.revocations else None
        return found is not None and found.is_revoked_by(self.revocations)

    def has_lost_trust_in(self, connection: ssl.SSLObject) -> bool:
        """Whether the peer of an incoming or outgoing connection is revoked, or its authority was replaced since the
        handshake."""
        context, der = connection.context, connection.getpeercert(binary_form=True)
        if context is self._now.client or getattr(context, "authorities", None) == self._now.authorities:
            return self.is_revoked(connection)
        return der is not None and not self.trusts(der)

    def trusts(self, certificate: bytes) -> bool:
        """Whether a current authority has issued a certificate (DER), and it is not revoked. It may have expired."""
        return _issued(self._now.authorities, certificate) and not self.has_revoked(certificate)

    def learn(self, revocations: Revocations) -> None:
        """Refuse these names from now on, and end their connections. :meth:`run` saves them."""
        if (merged := self.revocations | revocations) is not self.revocations:
            self.revocations = merged
            _log.info("event=revocations_changed names=%d", len(merged.generations))
            self._tell_ports()

    async def sync_revocations(self) -> None:
        """Merge the revoked names in memory with those in the file. A failure is logged once."""
        state = _stamp_of(self._names_file), self.revocations
        if state == self._synced:
            return
        try:
            self.learn(Revocations.load(self._names_file))
            await asyncio.to_thread(self.revocations.add_to, self._names_file)
            self._synced, self._sync_error = state, ""
        except ConfigError as error:
            if str(error) != self._sync_error:
                self._sync_error = str(error)
                _log.warning("event=revocations_not_saved reason=%r", self._sync_error)

    def _tell_ports(self) -> None:
        for listening in self._listening:
            for check_connections in listening.on_change:
                check_connections()

    def _newest(self, connection: ssl.SSLObject | ssl.SSLSocket, protocols: tuple[str, ...]) -> None:
        connection.context = self._servers[protocols]

    def server_credentials(self) -> grpc.ServerCredentials:
        """Create credentials like those of :meth:`server` for a grpcio server."""
        shown = self._now

        def fetch() -> grpc.ServerCertificateConfiguration | None:
            # grpcio calls this before every handshake, on another thread. It only reads one attribute
            # and changes no shared state.
            nonlocal shown
            if self._now is shown:
                return None
            shown = self._now
            return _grpc_server_configuration(shown)

        return grpc.dynamic_ssl_server_credentials(
            _grpc_server_configuration(shown),
            cast(Any, fetch),  # the type hints of grpcio do not allow None, which means "no change"
            require_client_authentication=True,
        )

    def channel_credentials(self) -> grpc.ChannelCredentials:
        """The current credentials for client connections. The result is the same object until the files change."""
        self.check()
        if self._channel is None or self._channel[0] is not self._now:
            made = grpc.ssl_channel_credentials(self._now.ca, self._now.key, self._now.cert)
            self._channel = (self._now, made)
        return self._channel[1]

    async def run(self) -> None:
        """Check the files every few seconds until cancelled."""
        while True:
            await next_tick(self._clock, _CHECK_PERIOD_S)
            self.check()
            self._warn()
            await self.sync_revocations()

    def check(self) -> bool:
        """Load the files if they have changed and are valid. Returns whether they were loaded. This never raises:
        invalid files are logged, and the old ones stay in use."""
        stamp = _stamp(self.files)
        if stamp == self._now.stamp:
            REFUSED.set(0)
            return False
        try:
            loaded = self._load()
            servers = {protocols: self._server(protocols) for protocols in self._servers}
        except (ConfigError, IdentityError, OSError) as error:
            REFUSED.set(1)
            if stamp != self._refused:  # log this once for each change, because checks are frequent
                self._refused = stamp
                RELOADS.labels("refused").inc()
                _log.error(
                    "event=certificate_refused file=%s error=%r; the old one stays in use", self.files.cert, error
                )
            return False
        self._now, self._servers, self._refused = loaded, servers, None
        self._seen.clear()
        for listening in self._listening:  # OpenSSL uses the flags of the context with which the handshake begins
            listening.verify_flags = loaded.client.verify_flags
        RELOADS.labels("taken").inc()
        REFUSED.set(0)
        self._note()
        self._tell_ports()
        return True

    def _load(self) -> _Loaded:
        stamp = _stamp(self.files)
        client = client_context(self.files)  # load this first, because OpenSSL checks whether the three files match
        try:
            ca, cert, key = (path.read_bytes() for path in (self.files.ca, self.files.cert, self.files.key))
        except OSError as error:
            raise ConfigError(f"TLS files: cannot read {error.filename}: {error.strerror}") from error
        leaf, authority = _read_certificate(cert), _read_certificate(ca)
        self._check_dates(self.files.cert, leaf, "`qd certs renew` makes the certificate anew")
        issuers = _issuers(ca, cert)
        if issuers and not any(one.is_valid_at(self._clock.wall_ms() / 1000) for one in issuers):
            has_expired = issuers[0].not_after_s <= self._clock.wall_ms() / 1000
            command = "`qd certs init --force` with `qd certs renew`" if has_expired else "`qd certs renew`"
            self._check_dates(self.files.ca, issuers[0], f"{command} makes the CA anew")
        return _Loaded(stamp, _authorities(self.files), ca, cert, key, leaf, authority, leaf.identity, client)

    def _check_dates(self, path: Path, certificate: Certificate, remedy: str) -> None:
        if not certificate.is_valid_at(now_s := self._clock.wall_ms() / 1000):
            now, begin, end = (
                datetime.fromtimestamp(at_s, UTC).isoformat(timespec="seconds")
                for at_s in (now_s, certificate.not_before_s, certificate.not_after_s)
            )
            raise ConfigError(
                f"{path}: expired, or not valid yet: it is valid from {begin} to {end}, and this machine's clock says "
                f"{now}. Set the clock if it is wrong. Otherwise {remedy}"
            )

    def _note(self) -> None:
        now = self._now
        EXPIRY_SECONDS.labels("leaf").set(now.leaf.not_after_s)
        EXPIRY_SECONDS.labels("ca").set(now.authority.not_after_s)
        _log.info(
            "event=certificate_loaded identity=%r serial=%x days_left=%.1f file=%s",
            str(now.identity), now.leaf.serial, self._seconds_left() / 86_400, self.files.cert,
        )  # fmt: skip

    def _seconds_left(self) -> float:
        return min(self._now.leaf.not_after_s, self._now.authority.not_after_s) - self._clock.wall_ms() / 1000

    def _warn(self) -> None:
        left_s = self._seconds_left()
        if left_s < _EXPIRES_SOON_S and self._clock.monotonic() - self._warned_s > _SAY_AGAIN_S:
            self._warned_s = self._clock.monotonic()
            _log.warning(
                "event=certificate_expires_soon hours_left=%.1f file=%s; renew it with: qd certs renew",
                left_s / 3600, self.files.cert,
            )  # fmt: skip


def _grpc_server_configuration(loaded: _Loaded) -> grpc.ServerCertificateConfiguration:
    return grpc.ssl_server_certificate_configuration([(loaded.key, loaded.cert)], root_certificates=loaded.ca)


def _stamp(files: TlsFiles) -> object:
    """A value that changes whenever one of the files changes."""
    return tuple(map(_stamp_of, (files.ca, files.revoked, files.cert, files.key)))


def _stamp_of(path: Path) -> object:
    try:
        state = path.stat()
    except OSError:
        return None
    return state.st_mtime_ns, state.st_ino, state.st_size


class HasAuthContext(Protocol):
    """The part of a gRPC context that :func:`caller_of` uses."""

    def auth_context(self) -> Any:
        """A mapping from names such as ``x509_pem_cert`` to sequences of bytes."""
        ...


def caller_of(context: HasAuthContext) -> Identity | None:
    """The identity of the caller. None if there is no certificate, because TLS is off or the call was made inside this
    process.

    Raises:
        StatusError: Unauthenticated, if the certificate does not name a member, node or user.
    """
    return identity_in(context.auth_context())


def identity_in(auth_context: Mapping[str, Sequence[bytes]]) -> Identity | None:
    """The identity in the ``auth_context()`` of a call. Returns and raises the same as :func:`caller_of`."""
    certificates = auth_context.get("x509_pem_cert")
    if not certificates:
        return None
    found = _identity(bytes(certificates[0]))
    if isinstance(found, str):
        raise StatusError(Code.UNAUTHENTICATED, found)
    return found


@functools.lru_cache(maxsize=_REMEMBERED_MAX)
def _identity(pem: bytes) -> Identity | str:
    try:
        return identity_of(pem)
    except IdentityError as error:
        return str(error)
