"""The client certificate with which replicas call extension API servers, and the headers that name the caller.

An extension server trusts these headers only from the holder of this certificate. The certificate has its own
authority, so no certificate of a user, node or member can take its place. The first replica that needs the certificate
creates both, stores the certificate with its key, and discards the key of the authority. Deleting the key
``/quarterdeck/front-proxy`` in the store replaces the certificate.
"""

from __future__ import annotations

import json
import ssl
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote

from controlplane.api.stored.objects import ObjectStore, kv_errors, put_op
from controlplane.base.clock import Clock
from controlplane.base.security.identity import user
from controlplane.base.security.key_loading import load_key_pair
from controlplane.base.security.pki import CA_DAYS, Authority
from controlplane.kube.users import UserInfo
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.store.kv import KVStore

__all__ = ["FrontProxy", "FrontProxyCertificate", "identity_headers"]

_KEY: Final = b"/quarterdeck/front-proxy"
_CLIENT_NAME: Final = "front-proxy-client"
_USER: Final = "X-Remote-User"
_UID: Final = "X-Remote-Uid"
_GROUP: Final = "X-Remote-Group"
_EXTRA: Final = "X-Remote-Extra-"
#: The certificate is replaced after this time, a year before it expires.
_USED_MS: Final = (CA_DAYS - 365) * 86_400_000
#: A certificate is valid from this time before its creation.
_EARLY_MS: Final = 300_000


@dataclass(frozen=True, slots=True)
class FrontProxyCertificate:
    """The client certificate. ``authority`` is the PEM of its issuer, and ``client`` is the PEM of the certificate and
    its key."""

    authority: str
    client: str
    created_ms: int

    def settings(self) -> dict[str, str]:
        """The entries of the ConfigMap ``extension-apiserver-authentication`` that describe the front proxy."""
        lists = {"allowed-names": _CLIENT_NAME, "username-headers": _USER, "uid-headers": _UID,
                 "group-headers": _GROUP, "extra-headers-prefix": _EXTRA}  # fmt: skip
        settings = {"client-ca-file": self.authority, **{name: json.dumps([one]) for name, one in lists.items()}}
        return {f"requestheader-{name}": value for name, value in settings.items()}

    def load_into(self, context: ssl.SSLContext) -> None:
        """Make a TLS context present this certificate."""
        load_key_pair(context, self.client.encode())


class FrontProxy:
    """Reads the certificate from the store."""

    def __init__(self, kv: KVStore, clock: Clock) -> None:
        self._store = ObjectStore(kv)
        self._clock = clock

    async def certificate(self) -> FrontProxyCertificate:
        """Return the certificate. Create it if it is missing, damaged, old or not valid yet. Raises ApiError."""
        local = True  # an existing certificate needs no quorum
        while True:
            with kv_errors():
                found = (await self._store.kv.range(RangeRequest(key=_KEY, serializable=local))).kvs
            stored, now_ms = _parsed(found[0].value) if found else None, self._clock.wall_ms()
            if stored is not None and -_EARLY_MS <= now_ms - stored.created_ms < _USED_MS:
                return stored
            if not local:  # if another replica is faster, the next round reads its certificate
                await self._store.commit({_KEY: found[0].mod_revision if found else 0}, [put_op(_KEY, _new(now_ms))])
            local = False


def _new(now_ms: int) -> bytes:
    authority = Authority.create("front-proxy-ca", now_ms=now_ms)
    client = authority.issue(user(_CLIENT_NAME), now_ms=now_ms, days=CA_DAYS)
    pems = {"authority": authority.pair.certificate.decode(), "client": (client.certificate + client.key).decode()}
    return json.dumps({"version": 1, "created_ms": now_ms, **pems}).encode()


def _parsed(value: bytes) -> FrontProxyCertificate | None:
    try:
        fields = json.loads(value)
        return FrontProxyCertificate(str(fields["authority"]), str(fields["client"]), int(fields["created_ms"]))
    except KeyError, TypeError, ValueError:
        return None


def identity_headers(caller: UserInfo) -> Iterator[tuple[str, str]]:
    """The headers that tell an extension server who has sent a request."""
    yield _USER, caller.name
    if caller.uid:
        yield _UID, caller.uid
    for group in caller.groups:
        yield _GROUP, group
    for name, values in caller.extra.items():
        for value in values:
            yield _EXTRA + quote(name, safe=""), value
