"""The TLS certificates of Ingresses. Their keys are only in memory.

A Secret is read again when the node's view shows another version, and at intervals if the view shows none. The last
good certificate stays in use while the API cannot be reached or a Secret is invalid. Names without a certificate get a
self-signed one.
"""

from __future__ import annotations

import asyncio
import base64
import json
import logging
import ssl
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Final

from controlplane.base.clock import Clock, wait_event
from controlplane.base.host.kernel import memfd_create
from controlplane.base.security.pki import Authority
from controlplane.client.caches import EventSink
from controlplane.client.interface import ApiError, NotFoundError
from controlplane.node_views.contents import INGRESS_SECRETS, CarriedKey
from controlplane.node_views.topics import Topic
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from node.ingress.routes import IngressRoutes, TlsSecret

__all__ = ["IngressCertificates", "ReadSecret"]

log = logging.getLogger("quarterdeck.ingress")

ReadSecret = Callable[[TlsSecret], Awaitable[Unstructured]]

#: The intervals at which a Secret is read: after a success, and after a failure.
_AGAIN_S: Final = 30.0
_RETRY_S: Final = 5.0


@dataclass(slots=True)
class _Loaded:
    context: ssl.SSLContext | None = None
    #: The resource version of the Secret in ``context``.
    version: str = ""
    #: The version that was read last, even if it was invalid. Empty: the Secret did not exist.
    read_version: str | None = None
    due_s: float = 0.0


class IngressCertificates:
    """Loads the certificates of the current routes. Keep :meth:`run` running.

    Attributes:
        context: the context for the listener. It chooses the certificate by the server name of each client.
        loaded: set when each Secret of the current routes has been read once, even without success.
    """

    def __init__(self, read: ReadSecret, events: EventSink, clock: Clock, topics: Mapping[str, Topic]) -> None:
        self._topics = topics
        self._read = read
        self._events = events
        self._clock = clock
        self._routes = IngressRoutes()
        self._secrets: dict[TlsSecret, _Loaded] = {}
        self._changed = asyncio.Event()
        self.loaded = asyncio.Event()
        own = Authority.create("Quarterdeck Ingress without a certificate", now_ms=clock.wall_ms()).pair
        self.context = _context_of(own.certificate, own.key)
        self.context.sni_callback = self._choose

    def follow(self, routes: IngressRoutes) -> None:
        """Use these routes from now on, and drop the certificates that they do not need."""
        self._routes = routes
        self._secrets = {secret: self._secrets.get(secret) or _Loaded() for secret in routes.secrets()}
        self.loaded.clear()
        self._changed.set()

    async def run(self) -> None:
        """Read new and changed Secrets until cancelled."""
        while True:
            self._changed.clear()
            for secret, loaded in self._secrets.items():  # follow() replaces the dictionary and never changes it
                if self._must_read(secret, loaded):
                    pause_s = _AGAIN_S if await self._load(secret, loaded) else _RETRY_S
                    loaded.due_s = self._clock.monotonic() + pause_s
            if not self._changed.is_set():
                self.loaded.set()
            await wait_event(self._changed, self._clock, _RETRY_S)

    def _must_read(self, secret: TlsSecret, loaded: _Loaded) -> bool:
        entries = self._topics[INGRESS_SECRETS].entries if INGRESS_SECRETS in self._topics else {}
        entry = entries.get(CarriedKey("secrets", secret.namespace, secret.name).topic)
        if entry is None:
            return loaded.due_s <= self._clock.monotonic()
        return entry.data.decode() != loaded.read_version

    async def _load(self, secret: TlsSecret, loaded: _Loaded) -> bool:
        try:
            found = await self._read(secret)
            loaded.read_version = found.metadata.resourceVersion
            if found.metadata.resourceVersion != loaded.version:
                data = json.loads(found.fields.text)["data"]
                loaded.context = _context_of(base64.b64decode(data["tls.crt"]), base64.b64decode(data["tls.key"]))
                loaded.version = found.metadata.resourceVersion
        except NotFoundError:
            loaded.context, loaded.version = None, ""
            loaded.read_version = ""
            why = "does not exist"
        except ApiError as error:
            log.warning("event=secret-not-read secret=%s/%s reason=%s", secret.namespace, secret.name, error)
            return False
        except KeyError, TypeError, ValueError, OSError:
            why = "needs a certificate in tls.crt and its unencrypted key in tls.key, both as PEM"
        else:
            return True
        self._events.event(secret.ingress, "Warning", "BadCertificate", f"the Secret {secret.name} {why}")
        return False

    def _choose(self, connection: ssl.SSLSocket | ssl.SSLObject, name: str | None, _context: object) -> None:
        secret = self._routes.secret_for(name or "")
        if secret is not None and (context := self._secrets[secret].context) is not None:
            connection.context = context


def _context_of(certificate: bytes, key: bytes) -> ssl.SSLContext:
    """Create a server's context. Raises OSError if the certificate or the key is invalid."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.set_alpn_protocols(["http/1.1"])
    with open(memfd_create("certificate"), "wb") as file:  # OpenSSL reads keys only from files
        file.write(certificate + b"\n" + key)
        file.flush()
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}", password=b"")  # None would ask at the terminal
    return context
