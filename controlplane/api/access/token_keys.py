"""The keys that sign service account tokens. All replicas read them from the store.

Tokens are signed with one RSA key (RS256), whose public part lets other programs verify them. Releases up to 0.9.0 have
also signed with HMAC-SHA256 (HS256), with a numbered secret for each period of 30 days. These tokens stay valid.

The first request that needs the RSA key creates it. Deleting the keys below ``/quarterdeck/token-keys/`` invalidates
all tokens, but a restore brings the keys back. So the store also has their generation (``base.security.revocations``),
and a replica deletes the keys of a revoked generation before it uses any key.

PyJWT is imported where it is used, because a replica must not wait for that import before it joins the cluster.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from controlplane.api.stored.encryption_at_rest import is_sealed
from controlplane.api.stored.objects import ObjectStore, kv_errors, put_op
from controlplane.base.errors import Code
from controlplane.base.formats.text import base64url
from controlplane.base.security.revocations import SIGNING_KEYS, Revocations
from controlplane.kube.errors import ApiError
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.store.keyspace import prefix_end

if TYPE_CHECKING:
    import jwt

__all__ = ["LIFE_S_MAX", "RS256", "TOKEN_KEYS", "RsaKey", "SigningKeys", "end_revoked_keys"]

RS256: Final = "RS256"
#: Maximum lifetime of a token that is not in a Secret.
LIFE_S_MAX: Final = 365 * 86_400

TOKEN_KEYS: Final = b"/quarterdeck/token-keys/"
_RSA_KEY: Final = TOKEN_KEYS + b"rsa"
_GENERATION_KEY: Final = b"/quarterdeck/token-generation"
_RSA_BITS: Final = 2048
#: PyJWT checks each character in Python, which blocks the event loop. A usual token has about 1,200.
_TOKEN_CHARS_MAX: Final = 64 * 1024
#: ``tokens`` checks these claims itself, with the injected clock.
_UNCHECKED_CLAIMS: Final[jwt.types.Options] = {
    "verify_aud": False, "verify_exp": False, "verify_iat": False, "verify_nbf": False,
}  # fmt: skip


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


class RsaKey:
    """A private key for RS256. As in Kubernetes, ``id`` is the hash of the public key.

    Raises:
        ApiError: the key is damaged.
    """

    def __init__(self, pem: bytes) -> None:
        import jwt

        try:  # the validation of the primes would block the event loop, and a replica has generated them
            key = serialization.load_pem_private_key(pem, password=None, unsafe_skip_rsa_key_validation=True)
        except TypeError, ValueError:
            key = None
        if not isinstance(key, rsa.RSAPrivateKey):
            text = f"{_RSA_KEY.decode()} in the store is not an RSA key; delete it, and a new one is created"
            raise ApiError(Code.INTERNAL, text)
        self.pem = pem
        self.public_key = key.public_key()
        self._signing = jwt.Key.load(key, RS256)
        der = self.public_key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
        self.id = base64url(hashlib.sha256(der).digest())

    def sign(self, claims: dict[str, Any]) -> str:
        """Return a token with these claims."""
        import jwt

        return jwt.encode(claims, self._signing, headers={"kid": self.id})


class SigningKeys:
    """Reads and creates the keys. Every method raises ApiError if the store does not answer."""

    def __init__(self, store: ObjectStore) -> None:
        self._store = store
        self._parsed: RsaKey | None = None
        self._generating = asyncio.Lock()
        #: Returns the replica's list, which no restore shortens.
        self.revocations: Callable[[], Revocations] = Revocations

    async def verified_claims(self, token: str) -> dict[str, Any] | None:
        """Return the claims of a token, or None unless one of the keys has signed it."""
        import jwt

        # PyJWT accepts padding, but a token must have only one valid form.
        if len(token) > _TOKEN_CHARS_MAX or not token.isascii() or "=" in token:
            return None
        try:
            header = jwt.get_unverified_header(token)
            if (key := await self.named(header.get("kid", ""))) is None:
                return None
            return jwt.decode(token, key, options=_UNCHECKED_CLAIMS)
        except jwt.InvalidTokenError:
            return None

    async def named(self, key_id: str) -> jwt.Key | None:
        """Return the key that the header of a token names, or None if there is none.

        The key is bound to its algorithm. So a token cannot choose one that its key was not made for.
        """
        import jwt

        if key_id.isascii() and key_id.isdigit() and len(key_id) < 10:
            secret = await self._read_key(TOKEN_KEYS + key_id.encode())
            return jwt.Key.from_secret(secret, "HS256") if secret else None
        key = await self._stored_rsa_key()
        return jwt.Key.load(key.public_key, RS256) if key is not None and key.id == key_id else None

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

    async def _read(self, key: bytes) -> bytes | None:
        with kv_errors():
            found = (await self._store.kv.range(etcd.RangeRequest(key=key))).kvs
        return found[0].value if found else None


def _new_rsa_key() -> bytes:
    key = rsa.generate_private_key(public_exponent=65_537, key_size=_RSA_BITS)
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
