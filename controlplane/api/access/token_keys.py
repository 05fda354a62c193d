"""The keys that sign service account tokens. All replicas read them from the store.

Tokens are signed with one RSA key (RS256), whose public part lets other programs verify them. Earlier releases verify
only HMAC-SHA256 (HS256), so that algorithm signs until every replica supports RS256; see ``token_algorithm``. Each
period of 30 days has its own HMAC key, which is removed when all its tokens have expired.

The first request that needs a key creates it. Deleting the keys below ``/quarterdeck/token-keys/`` invalidates all
tokens, but a restore brings the keys back. So the store also has their generation (``base.security.revocations``), and
a replica deletes the keys of a revoked generation before it uses any key.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import hmac
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import padding, rsa

from controlplane.api.stored.encryption_at_rest import is_sealed
from controlplane.api.stored.objects import ObjectStore, delete_op, kv_errors, put_op
from controlplane.base.errors import Code
from controlplane.base.rand import Rand
from controlplane.base.security.revocations import SIGNING_KEYS, Revocations
from controlplane.kube.errors import ApiError
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.store.keyspace import prefix_end

__all__ = [
    "ALGORITHM_KEY",
    "LIFE_S_MAX",
    "RS256",
    "TOKEN_KEYS",
    "HmacKey",
    "RsaKey",
    "SigningKeys",
    "base64url",
    "end_revoked_keys",
]

#: The algorithm of new tokens. If this key is missing or has another value than RS256, the algorithm is HS256.
ALGORITHM_KEY: Final = b"/quarterdeck/token-algorithm"
RS256: Final = "RS256"
#: Maximum lifetime of a token that is not in a Secret.
LIFE_S_MAX: Final = 365 * 86_400

TOKEN_KEYS: Final = b"/quarterdeck/token-keys/"
_RSA_KEY: Final = TOKEN_KEYS + b"rsa"
_GENERATION_KEY: Final = b"/quarterdeck/token-generation"
_RSA_BITS: Final = 2048
_HMAC_BYTES: Final = 32
#: How long an HMAC key signs new tokens, in seconds. The key's name is the number of its period since 1970.
_PERIOD_S: Final = 30 * 86_400
#: Number of the HMAC key that is never removed.
_LASTING: Final = 999_999


def base64url(data: bytes) -> str:
    """Encode bytes as JSON Web Tokens do."""
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def _sortable(generation: int) -> bytes:
    return b"%020d" % generation


def end_revoked_keys(generation: int) -> etcd.TxnRequest:
    """Return a transaction that deletes all keys, unless they have at least this generation."""
    is_current = etcd.Compare(
        key=_GENERATION_KEY, target=etcd.Compare.VALUE, result=etcd.Compare.GREATER, value=_sortable(generation - 1)
    )
    every_key = etcd.DeleteRangeRequest(key=TOKEN_KEYS, range_end=prefix_end(TOKEN_KEYS))
    ops = [etcd.RequestOp(request_delete_range=every_key), put_op(_GENERATION_KEY, _sortable(generation))]
    return etcd.TxnRequest(compare=[is_current], failure=ops)


@dataclass(frozen=True, slots=True)
class HmacKey:
    """A secret for HS256. ``id`` is the number of its period."""

    id: str
    secret: bytes
    algorithm = "HS256"

    def sign(self, data: bytes) -> bytes:
        """Return the signature of the data."""
        return hmac.digest(self.secret, data, hashlib.sha256)

    def verifies(self, data: bytes, signature: bytes) -> bool:
        """Return whether this key made the signature."""
        return hmac.compare_digest(self.sign(data), signature)


class RsaKey:
    """A private key for RS256. As in Kubernetes, ``id`` is the hash of the public key.

    Raises:
        ApiError: the key is damaged.
    """

    algorithm = RS256

    def __init__(self, pem: bytes) -> None:
        try:  # the validation of the primes would block the event loop, and a replica has generated them
            key = serialization.load_pem_private_key(pem, password=None, unsafe_skip_rsa_key_validation=True)
        except TypeError, ValueError:
            key = None
        if not isinstance(key, rsa.RSAPrivateKey):
            text = f"{_RSA_KEY.decode()} in the store is not an RSA key; delete it, and a new one is created"
            raise ApiError(Code.INTERNAL, text)
        self.pem = pem
        self._private, self._public = key, key.public_key()
        public = self._public.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
        self.id = base64url(hashlib.sha256(public).digest())

    def sign(self, data: bytes) -> bytes:
        """Return the signature of the data."""
        return self._private.sign(data, padding.PKCS1v15(), hashes.SHA256())

    def verifies(self, data: bytes, signature: bytes) -> bool:
        """Return whether this key made the signature."""
        try:
            self._public.verify(signature, data, padding.PKCS1v15(), hashes.SHA256())
        except InvalidSignature:
            return False
        return True

    def public_jwk(self) -> dict[str, str]:
        """The public key as a JSON Web Key (RFC 7517)."""
        numbers = self._public.public_numbers()
        n, e = (base64url(one.to_bytes((one.bit_length() + 7) // 8, "big")) for one in (numbers.n, numbers.e))
        return {"use": "sig", "kty": "RSA", "kid": self.id, "alg": RS256, "n": n, "e": e}


class SigningKeys:
    """Reads and creates the keys. Every method raises ApiError if the store does not answer."""

    def __init__(self, store: ObjectStore, rand: Rand) -> None:
        self._store = store
        self._rand = rand
        self._parsed: RsaKey | None = None
        self._generating = asyncio.Lock()
        #: Returns the replica's list, which no restore shortens.
        self.revocations: Callable[[], Revocations] = Revocations

    async def for_signing(self, now_s: int, *, lasting: bool) -> HmacKey | RsaKey:
        """Return the key for a new token. With ``lasting``, it is a key that is never removed."""
        if await self._read(ALGORITHM_KEY, local=True) == RS256.encode():
            return await self.rsa_key()
        return await self._hmac_key(_LASTING if lasting else now_s // _PERIOD_S, now_s)

    async def named(self, key_id: str) -> HmacKey | RsaKey | None:
        """Return the key that the header of a token names, or None if there is none.

        The key determines the algorithm. So a token cannot choose one that its key was not made for.
        """
        if key_id.isascii() and key_id.isdigit() and len(key_id) < 10:
            secret = await self._read_key(TOKEN_KEYS + key_id.encode())
            return None if secret is None else HmacKey(key_id, secret)
        key = await self._stored_rsa_key()
        return key if key is not None and key.id == key_id else None

    async def rsa_key(self) -> RsaKey:
        """Return the RSA key. Create it if it does not exist."""
        while (key := await self._stored_rsa_key()) is None:
            async with self._generating:
                if await self._read(_RSA_KEY) is None:
                    pem = await asyncio.to_thread(_new_rsa_key)
                    await self._store.commit({_RSA_KEY: 0}, [put_op(_RSA_KEY, pem)])  # another replica may be faster
        return key

    async def _stored_rsa_key(self) -> RsaKey | None:
        pem = await self._read_key(_RSA_KEY)
        if pem is None:
            return None
        if self._parsed is None or self._parsed.pem != pem:
            self._parsed = RsaKey(pem)
        return self._parsed

    async def _hmac_key(self, period: int, now_s: int) -> HmacKey:
        """Return the key of a period. Create it if it does not exist, and then remove the expired keys."""
        key, oldest = (TOKEN_KEYS + b"%06d" % one for one in (period, (now_s - LIFE_S_MAX) // _PERIOD_S - 2))
        while (secret := await self._read_key(key)) is None:
            with kv_errors():
                expired = (await self._store.kv.range(etcd.RangeRequest(key=TOKEN_KEYS, range_end=oldest))).kvs
            ops = [put_op(key, self._rand.token(_HMAC_BYTES)), *(delete_op(one.key) for one in expired)]
            await self._store.commit({key: 0}, ops)  # another replica may be faster
        return HmacKey(key.removeprefix(TOKEN_KEYS).decode(), secret)

    async def _read_key(self, key: bytes) -> bytes | None:
        value = await self._read_unrevoked(key)
        if value is not None and is_sealed(value):
            text = (
                f"{key.decode()} cannot be decrypted: give the replicas its key, or name that in --lost-encryption-keys"
            )
            raise ApiError(Code.INTERNAL, text)
        return value

    async def _read_unrevoked(self, key: bytes) -> bytes | None:
        """Read a key and its generation at one revision. If that generation is revoked, first delete all keys."""
        if not (generation := self.revocations().generation_of(SIGNING_KEYS)):
            return await self._read(key)
        reads = [etcd.RequestOp(request_range=etcd.RangeRequest(key=one)) for one in (key, _GENERATION_KEY)]
        with kv_errors():
            while True:
                answer = await self._store.kv.txn(etcd.TxnRequest(success=reads))
                found, stored = (one.response_range.kvs for one in answer.responses)
                if stored and stored[0].value > _sortable(generation - 1):
                    return found[0].value if found else None
                await self._store.kv.txn(end_revoked_keys(generation))

    async def _read(self, key: bytes, *, local: bool = False) -> bytes | None:
        with kv_errors():
            found = (await self._store.kv.range(etcd.RangeRequest(key=key, serializable=local))).kvs
        return found[0].value if found else None


def _new_rsa_key() -> bytes:
    key = rsa.generate_private_key(public_exponent=65_537, key_size=_RSA_BITS)
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
