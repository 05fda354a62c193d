"""Finds out why a command gets no answer. Possible reasons: the local cluster is stopped, a port is closed, a
certificate is invalid, or only one side uses TLS.

A client repeats its requests for many seconds, which is necessary during an election. So if a command has no answer
after a short time, it searches for the cause. If waiting cannot help, the command ends with the cause. Otherwise it
prints the cause and continues to try.
"""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import ssl
from collections.abc import Sequence

from controlplane.base.processes.options import split_address
from controlplane.qd.local_cluster import hints
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.transport.tls import GRPC_PROTOCOL, Reloader, client_context

__all__ = ["PATIENCE_S", "is_about_tls", "obstacle"]

#: A healthy cluster answers within this time.
PATIENCE_S = 0.4
_LOOK_S = 1.0
#: This limit is short, because many TLS servers mistake a plain HTTP/2 preface for the header of a long record, and
#: wait for the rest of it.
_PLAIN_LOOK_S = 0.3
#: The first bytes that an HTTP/2 client sends (RFC 9113, section 3.4), with empty settings. A server first sends its
#: settings.
_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\4\0\0\0\0\0"
_FRAME_HEADER_BYTES = 9
_SETTINGS = 4
_HTTP1, _HTTP2 = b"HTTP/1", b"HTTP/2"
_NO_GRPC = "does not speak gRPC: this may be a metrics port. The client port is one below it"


#: Errors that mean that there is no route or no permission. They usually last longer than a command keeps trying.
_LASTING = (errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EACCES)
#: Values of OpenSSL's X509_V_ERR_* (x509_vfy.h).
_NOT_YET_VALID, _EXPIRED = 9, 10
_OTHER_NAME, _OTHER_ADDRESS = 62, 64


async def obstacle(
    endpoints: Sequence[str], tls: Reloader | None, cluster: LocalCluster | None, *, passing: bool = False
) -> str | None:
    """Find out why none of these endpoints answers, and how to solve it. Return None if no reason is certain.

    Args:
        cluster: the local cluster to which the endpoints belong, if there is one.
        passing: also return reasons that may disappear soon, such as a port that is closed while a replica starts.
    """
    first = None
    closed: list[tuple[str, OSError]] = []
    for endpoint in endpoints:
        host, port = split_address(endpoint)
        try:
            # Try the expected protocol first. Then a healthy but slow server logs no failed handshake.
            found = await (_plainly(host, port) if tls is None else _with_tls(host, port, tls))
        except OSError as error:
            closed.append((endpoint, error))
            continue
        if found is None:
            return None
        first = first or f"{endpoint} {found}"
    if first is not None:
        return first
    if cluster is not None and not any(cluster.processes.pid(replica.name) for replica in cluster.spec.replicas):
        return f"the cluster of {cluster.root} is stopped; start it: {hints.start()}"
    if passing or all(isinstance(error, socket.gaierror) or error.errno in _LASTING for _, error in closed):
        return "; ".join(_why_closed(endpoint, error) for endpoint, error in closed) or None
    return None


def is_about_tls(found: str) -> bool:
    """Whether the reason found by :func:`obstacle` is a wrong or missing certificate."""
    return "certificate" in found or "TLS" in found


def _why_closed(endpoint: str, error: OSError) -> str:
    if isinstance(error, socket.gaierror):
        return f"{endpoint}: the host name cannot be resolved ({error.strerror})"
    if isinstance(error, ConnectionRefusedError):
        return f"nothing listens at {endpoint}: check that the control-plane replica runs, and its client port"
    if isinstance(error, TimeoutError):
        return f"{endpoint} does not answer: the address is wrong, the machine is down, or a firewall blocks the port"
    return f"{endpoint} cannot be reached: {os.strerror(error.errno) if error.errno else error}"


async def _plainly(host: str, port: int) -> str | None:
    """Return the problem of a connection without TLS, or None. Raises OSError if the port is closed."""
    if answer := await _plain_answer(host, port):
        return None if answer == _HTTP2 else _NO_GRPC
    try:
        await _shake_hands(host, port, _any_server())
    except ssl.SSLError as error:
        if "ALERT" not in (error.reason or ""):  # a TLS alert shows that the server uses TLS
            return None
    except OSError:
        return None
    return (
        "uses TLS: give --ca, --cert and --key, or set QD_CACERT, QD_CERT and QD_KEY (for a local cluster: ca.crt, "
        "admin.crt and admin.key in .quarterdeck/pki)"
    )


async def _with_tls(host: str, port: int, tls: Reloader) -> str | None:
    """Return the problem of a connection with these certificates, or None. Raises OSError if the port is closed."""
    context = client_context(tls.files, protocols=(GRPC_PROTOCOL,))
    try:
        chosen, accepted = await _shake_hands(host, port, context)
        if not accepted:  # a stopping server also closes connections, but then refuses the next one
            chosen, accepted = await _shake_hands(host, port, context)
    except ssl.SSLCertVerificationError as error:
        return _why_not_trusted(host, error)
    except ssl.SSLError, ConnectionResetError, TimeoutError:
        return await _without_tls(host, port)
    if not accepted:
        return f"refuses the certificate {tls.files.cert}: it has expired, was revoked, or belongs to another cluster"
    return None if chosen == GRPC_PROTOCOL else _NO_GRPC


async def _without_tls(host: str, port: int) -> str | None:
    """Return the problem of a port that does not use TLS, according to its protocol."""
    answer = await _plain_answer(host, port)
    if answer == _HTTP2:
        return "does not use TLS: leave out --ca, --cert and --key"
    return _NO_GRPC if answer == _HTTP1 else None


def _why_not_trusted(host: str, error: ssl.SSLCertVerificationError) -> str:
    if error.verify_code == _EXPIRED:
        return (
            "has an expired certificate: renew it with qd certs renew. If it should still be valid, check this "
            "machine's clock"
        )
    if error.verify_code == _NOT_YET_VALID:
        return "has a certificate that is not valid yet: compare the clocks (date) of both machines"
    if error.verify_code in (_OTHER_NAME, _OTHER_ADDRESS):
        return (
            f"has a certificate that is not valid for {host}: use a name in the certificate, or make a new one "
            f"with --address {host}"
        )
    return f"has a certificate of another CA than --ca, so it may belong to another cluster: {error.verify_message}"


async def _plain_answer(host: str, port: int) -> bytes:
    """Return the protocol of the answer without TLS, or an empty value if there is none. Raises OSError if the port is
    closed."""
    async with asyncio.timeout(_LOOK_S):
        reader, writer = await asyncio.open_connection(host, port)
    try:
        writer.write(_PREFACE)
        async with asyncio.timeout(_PLAIN_LOOK_S):
            header = await reader.readexactly(_FRAME_HEADER_BYTES)
        return _HTTP2 if header[3] == _SETTINGS else _HTTP1 if header.startswith(_HTTP1) else b""
    except asyncio.IncompleteReadError, ConnectionError, TimeoutError:
        return b""
    finally:
        writer.close()


async def _shake_hands(host: str, port: int, context: ssl.SSLContext) -> tuple[str | None, bool]:
    """Return the protocol chosen by ALPN, and whether the server accepts the client's certificate, as far as this can
    be known. Raises OSError, which includes SSLError and TimeoutError.

    In TLS 1.3, a server checks the client's certificate only after the client has completed its handshake. A gRPC
    server that accepts the certificate sends its settings at once.
    """
    async with asyncio.timeout(_LOOK_S):
        reader, writer = await asyncio.open_connection(host, port, ssl=context, server_hostname=host)
        try:
            connection: ssl.SSLObject = writer.get_extra_info("ssl_object")
            chosen = connection.selected_alpn_protocol()
            return chosen, chosen != GRPC_PROTOCOL or await reader.read(1) != b""
        finally:
            writer.close()


def _any_server() -> ssl.SSLContext:
    """Return a context that accepts any server. It is only used to find out whether the server uses TLS, and no data is
    sent."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context
