"""Tokens with which machines join a cluster, and their records in the cluster's store.

A token has three parts, ``ID.SECRET.AUTHORITY``. The last part is a digest of the certificate authority, by which a new
machine recognizes the cluster. It ends with a checksum of four letters, so a mistyped token is detected before anything
is sent. By the secret, the cluster recognizes the new machine. The secret has 128 random bits, so a plain SHA-256
digest of it is sufficient. Only this digest is stored, in the key ``/quarterdeck/join-tokens/ID``.

A replica gets the authority's key, so its token admits only one machine; see ``revoking.use_token``.

A lease removes the key. But the token expires at the time in the key's value, because a new leader restarts the time of
every lease.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
import re
import ssl
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol, Self

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, ConfigError
from controlplane.base.formats.json_limits import parse_json
from controlplane.base.rand import Rand
from controlplane.base.security.pki import split_certificates
from controlplane.base.security.revocations import Revocations
from controlplane.client.etcd_client import Acknowledged, Outcome, Unknown
from controlplane.client.interface import ApiError, UnavailableError
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.pb.etcd import kv_pb2, rpc_pb2
from controlplane.qd.machine.settings import PORT

__all__ = [
    "NODE",
    "PREFIX",
    "REPLICA",
    "TTL_S",
    "TTL_S_MAX",
    "JoinToken",
    "JoinTokens",
    "StoredToken",
    "authority_digest",
    "done",
    "join_command",
    "new_lease",
]

#: The roles in which a machine may join.
REPLICA: Final = "replica"
NODE: Final = "node"
TTL_S: Final = 24 * 3600
TTL_S_MAX: Final = 30 * 24 * 3600
TTL_S_MIN: Final = 60

PREFIX: Final = b"/quarterdeck/join-tokens/"
_FORMAT: Final = 1
_ID = re.compile(r"[a-z2-7]{6}")
_TEXT = re.compile(r"([a-z2-7]{6})\.([a-z2-7]{26})\.([a-z2-7]{52})([a-z2-7]{4})")


def _letters(data: bytes) -> str:
    return base64.b32encode(data).decode().lower().rstrip("=")


def authorities_of(file: bytes) -> bytes:
    """Return all certificates of a PEM file as DER, so that comments and line endings do not matter. Raises
    ConfigError."""
    return b"".join(ssl.PEM_cert_to_DER_cert(pem.decode()) for pem in split_certificates(file))


def authority_digest(file: bytes) -> str:
    """Return the digest of the certificates in a file. Raises ConfigError."""
    return _letters(hashlib.sha256(authorities_of(file)).digest())


@dataclass(frozen=True, slots=True)
class JoinToken:
    """A token, as users pass it on."""

    id: str
    secret: str
    authority: str

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a token. Raises ConfigError if it is incomplete or mistyped."""
        found = _TEXT.fullmatch(text.strip())
        if found is None:
            raise ConfigError(
                "the token is incomplete: it must have 90 letters, digits and dots, as `qd token create` prints it"
            )
        token = cls(found[1], found[2], found[3])
        if str(token) != found[0]:
            raise ConfigError(
                "the token contains a typing error: copy it again, or make a new one with: qd token create"
            )
        return token

    @classmethod
    def find(cls, text: str) -> Self:
        """Parse the only token in a text, such as the output of `qd token create`. Raises ConfigError."""
        found = {one[0] for one in re.finditer(rf"\b{_TEXT.pattern}\b", text)}
        if len(found) > 1:
            raise ConfigError(f"there are {len(found)} tokens: keep only the one for this machine")
        return cls.parse(found.pop() if found else "")

    def __str__(self) -> str:
        text = f"{self.id}.{self.secret}.{self.authority}"
        return text + _letters(hashlib.sha256(text.encode()).digest())[:4]


@dataclass(frozen=True, slots=True)
class StoredToken:
    """The stored record of a token. Times are in milliseconds since 1970.

    Attributes:
        generation: the newest revocation when the token was made. Release 0.7.0 did not record it, so its tokens get
            the time at which a token with the default lifetime was made, and ``is_estimated``.
        ttl_s: the lifetime with which the token was made. 0 if release 0.8.0 or earlier made it.
        used_by: for a replica's token, a digest by which the cluster recognizes the machine that has used it. Empty
            until then. None if release 0.9.0 or earlier made the token, which did not record its uses.
    """

    id: str
    digest: str
    allows: tuple[str, ...]
    until_ms: int
    generation: int = 0
    is_estimated: bool = False
    ttl_s: int = 0
    used_by: str | None = ""

    @property
    def revocable_as(self) -> str:
        """The text by which the list of revocations knows the token. A use changes it, and revokes the former one."""
        return self.digest + (self.used_by or "")

    def admits(self, machine: str) -> bool:
        """Whether the machine with this digest may use the token. An empty digest stands for any machine."""
        return REPLICA not in self.allows or self.used_by in ("", machine)

    def is_valid(self, now_ms: int, revocations: Revocations) -> bool:
        """Whether the token has neither expired nor been revoked."""
        return self.until_ms > now_ms and not revocations.refuses_token(self.revocable_as, self.generation)

    def expiry_findings(self, now_ms: int) -> list[ClusterFinding]:
        """Warn in the last quarter of a long lifetime. Such a token is for scripts that add machines, and these fail
        unnoticed once it has expired."""
        left_s = (self.until_ms - now_ms) / 1000
        ttl_s = self.ttl_s or (TTL_S_MAX if left_s > TTL_S else TTL_S)
        if ttl_s <= TTL_S or left_s > ttl_s / 4:
            return []
        left = f"{left_s // TTL_S:.0f} days" if left_s >= 2 * TTL_S else f"{left_s / 3600:.0f} hours"
        role = " --node" if self.allows == (NODE,) else " --replica"
        remedy = (
            f"If scripts or a cloud provider add machines with it, give them a new one: `qd token create{role} --ttl "
            f"{ttl_s // 3600}h`. Then run `qd token revoke {self.id}`"
        )
        return [ClusterFinding("join_token_expires", f"the join token {self.id} expires in {left}", remedy)]

    def encode(self) -> bytes:
        """Return the value of the token's key."""
        return json.dumps(
            {
                "version": _FORMAT,
                "sha256": self.digest,
                "allows": self.allows,
                "until_ms": self.until_ms,
                "generation": self.generation,
                "ttl_s": self.ttl_s,
                "used_by": self.used_by,
            }
        ).encode()

    @classmethod
    def decode(cls, key: bytes, value: bytes) -> Self | None:
        """Parse the value of a key. Return None if it is no valid token or has a newer format. Any user of the etcd API
        can write keys here."""
        try:
            raw: Any = parse_json(value)
            if raw["version"] != _FORMAT:
                return None
            allows = tuple(str(one) for one in raw["allows"])
            until_ms = int(raw["until_ms"])
            generation = int(raw.get("generation", until_ms - TTL_S * 1000))
            return cls(
                key.removeprefix(PREFIX).decode(),
                str(raw["sha256"]),
                allows,
                until_ms,
                generation,
                "generation" not in raw,
                int(raw.get("ttl_s", 0)),
                None if raw.get("used_by") is None else str(raw["used_by"]),
            )
        except ValueError, TypeError, KeyError:
            return None


class TokenKeys(Protocol):
    """The methods of an etcd client that this module needs."""

    async def put(self, key: bytes, value: bytes, *, lease: int = 0) -> Outcome[Any]: ...
    async def delete(self, key: bytes) -> Outcome[Any]: ...
    async def lease_grant(self, lease: int, ttl_s: int) -> Outcome[Any]: ...
    async def get(self, key: bytes) -> kv_pb2.KeyValue | None: ...
    async def get_prefix(self, prefix: bytes) -> rpc_pb2.RangeResponse: ...


async def _no_revocations() -> Revocations:
    return Revocations()


class JoinTokens:
    """The tokens of a cluster, accessed through its etcd API. Every method raises ApiError if a request fails."""

    def __init__(
        self,
        client: TokenKeys,
        *,
        clock: Clock,
        rand: Rand,
        revocations: Callable[[], Awaitable[Revocations]] = _no_revocations,
    ) -> None:
        self._client = client
        self._revocations = revocations
        self._clock = clock
        self._rand = rand

    async def create(self, authorities: bytes, allows: Sequence[str], ttl_s: float = TTL_S) -> JoinToken:
        """Create a token. Raises ConfigError if its lifetime is too long or too short."""
        if not TTL_S_MIN <= ttl_s <= TTL_S_MAX:
            raise ConfigError(f"a token for {ttl_s:g} s: must be valid for {TTL_S_MIN} s to {TTL_S_MAX // 86400} days")
        token = JoinToken(
            _letters(self._rand.token(4))[:6], _letters(self._rand.token(16)), authority_digest(authorities)
        )
        generation = max((await self._revocations()).generations.values(), default=0)
        until_ms = self._clock.wall_ms() + int(ttl_s * 1000)
        stored = StoredToken(token.id, _digest(token), tuple(allows), until_ms, generation, ttl_s=int(ttl_s))
        lease = new_lease(self._rand)
        done(await self._client.lease_grant(lease, int(ttl_s) + 60))
        done(await self._client.put(PREFIX + token.id.encode(), stored.encode(), lease=lease))
        return token

    async def all(self) -> list[StoredToken]:
        """Return the valid tokens, also the used ones, sorted by the time at which they expire."""
        found = [StoredToken.decode(kv.key, kv.value) for kv in (await self._client.get_prefix(PREFIX)).kvs]
        revocations = await self._revocations()
        valid = (one for one in found if one and one.is_valid(self._clock.wall_ms(), revocations))
        return sorted(valid, key=lambda one: one.until_ms)

    async def revoke(self, token_id: str) -> bool:
        """Delete a token. Return False if there was none. Only ``revoking.revoke_tokens`` outlasts a restore."""
        if not _ID.fullmatch(token_id):
            return False
        return bool(done(await self._client.delete(PREFIX + token_id.encode())).response.deleted)

    async def check(self, token: JoinToken) -> StoredToken | None:
        """Return the stored record of a token, or None if the token is invalid or has expired."""
        found = await self._client.get(PREFIX + token.id.encode())
        stored = StoredToken.decode(found.key, found.value) if found is not None else None
        if stored is None or not hmac.compare_digest(stored.digest, _digest(token)):
            return None
        return stored if stored.is_valid(self._clock.wall_ms(), await self._revocations()) else None


def _digest(token: JoinToken) -> str:
    return hashlib.sha256(f"{token.id}.{token.secret}".encode()).hexdigest()


def new_lease(rand: Rand) -> int:
    """Return a random lease id."""
    return int.from_bytes(rand.token(8), "big") >> 1 or 1


def done(outcome: Outcome[Any]) -> Acknowledged[Any]:
    """Return the outcome of a write if it was acknowledged. Otherwise raise ApiError."""
    if isinstance(outcome, Acknowledged):
        return outcome
    if isinstance(outcome, Unknown):
        raise UnavailableError(Code.UNAVAILABLE, outcome.reason, unknown_outcome=True)
    raise ApiError(outcome.code, outcome.message)


def join_command(entrance: str, token: str, role: str) -> str:
    """Return the command to run on the other machine."""
    address = entrance.removesuffix(f":{PORT}")
    return f"qd join {address} --token {token}{' --node' if role == NODE else ''}"
