"""The formats of restic's repository, versions 1 and 2: https://restic.readthedocs.io/en/stable/100_references.html

Each file's name is the SHA-256 of its content. A *pack* holds *blobs*, which are parts of files, or *trees* that
describe directories. An *index* says where each blob is. All functions raise ResticError for invalid input.
"""

from __future__ import annotations

import base64
import hashlib
import json
import struct
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, Self

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt
from cryptography.hazmat.primitives.poly1305 import Poly1305

from controlplane.base.formats import compression
from controlplane.base.formats.json_limits import parse_json
from controlplane.base.limits import MIB
from controlplane.client.restic.command import ResticError

#: The first byte of a blob's name, which its hash follows.
DATA: Final = b"\0"
TREE: Final = b"\1"
NONCE_BYTES: Final = 16
PACK_BYTES_MAX: Final = 128 * MIB
#: The number of blobs at which restic begins a new index file.
INDEX_BLOBS: Final = 50_000

_MAC_BYTES: Final = 16
_KINDS: Final = {DATA: "data", TREE: "tree"}
#: The keys through which a tree refers to blobs.
_REFERENCE_KEYS: Final = frozenset({"nodes", "content", "subtree"})
_LARGE_BYTES: Final = 16 * MIB
_DOCUMENT_BYTES_MAX: Final = 512 * MIB
_HEADER_BYTES_MAX: Final = 16 * MIB
_HEADER_LENGTH: Final = struct.Struct("<I")
_PLAIN_ENTRY: Final = struct.Struct("<BI32s")
_COMPRESSED_ENTRY: Final = struct.Struct("<BII32s")
#: The first byte of a compressed document, and the bit of a compressed blob's type.
_COMPRESSED: Final = 2

_large_blob_lock: Final = threading.Lock()


class Blob(NamedTuple):
    """The position of an encrypted blob in its pack. ``content_bytes`` is 0 unless the blob is compressed."""

    name: bytes
    offset: int
    length: int
    content_bytes: int

    @property
    def kind(self) -> bytes:
        return self.name[:1]

    @property
    def end(self) -> int:
        return self.offset + self.length


@contextmanager
def parsing(what: str) -> Iterator[None]:
    """Turn the errors of invalid input into a ResticError."""
    try:
        yield
    except (ValueError, LookupError, TypeError, AttributeError, struct.error) as error:
        raise ResticError(f"{what} is damaged: {str(error)[:200]}") from error


def file_id(data: bytes | bytearray) -> str:
    return hashlib.sha256(data).hexdigest()


def tree_name(tree_id: str) -> bytes:
    return TREE + bytes.fromhex(tree_id)


@dataclass(frozen=True, slots=True)
class RepositoryKey:
    """AES-256 in counter mode with Poly1305-AES. ``secret`` has the key of the cipher, and k and r of the MAC."""

    secret: bytes = field(repr=False)

    @classmethod
    def _of_password(cls, password: str, key_file: Mapping[str, Any]) -> Self:
        scrypt = Scrypt(base64.b64decode(key_file["salt"]), 64, key_file["N"], key_file["r"], key_file["p"])
        return cls(scrypt.derive(password.encode()))

    @classmethod
    def of_key_file(cls, data: bytes, password: str) -> Self:
        with parsing("a key of the repository"):
            key_file = parse_json(data)
            found = parse_json(cls._of_password(password, key_file).decrypt(base64.b64decode(key_file["data"])))
            return cls(b"".join(map(base64.b64decode, (found["encrypt"], found["mac"]["k"], found["mac"]["r"]))))

    def key_file(self, password: str) -> bytes:
        """Return a key file that opens at once. So the password must be a random key, and be used only here."""
        key_file = {"kdf": "scrypt", "N": 16, "r": 1, "p": 1, "salt": _base64(bytes(64))}
        mac = {"k": _base64(self.secret[32:48]), "r": _base64(self.secret[48:])}
        content = json.dumps({"encrypt": _base64(self.secret[:32]), "mac": mac}).encode()
        data = self._of_password(password, key_file).encrypt(content, b"\1" * NONCE_BYTES)
        return json.dumps({**key_file, "data": _base64(data)}).encode()

    def encrypt(self, plain: bytes, nonce: bytes) -> bytes:
        body = self._apply_cipher(nonce, plain)
        return b"".join((nonce, body, Poly1305.generate_tag(self._mac_key(nonce), body)))

    def decrypt(self, data: bytes | bytearray) -> bytes:
        """Raises ValueError."""
        if len(data) < NONCE_BYTES + _MAC_BYTES:
            raise ValueError("it is too short")
        nonce = bytes(data[:NONCE_BYTES])
        body = memoryview(data)[NONCE_BYTES:-_MAC_BYTES]
        try:
            Poly1305.verify_tag(self._mac_key(nonce), body, bytes(data[-_MAC_BYTES:]))
        except InvalidSignature:
            raise ValueError("ciphertext verification failed") from None
        return self._apply_cipher(nonce, body)

    def _apply_cipher(self, nonce: bytes, data: bytes | memoryview) -> bytes:
        return Cipher(algorithms.AES(self.secret[:32]), modes.CTR(nonce)).encryptor().update(data)

    def _mac_key(self, nonce: bytes) -> bytes:
        cipher = Cipher(algorithms.AES(self.secret[32:48]), modes.ECB())  # noqa: S305 - one block, as Poly1305-AES says
        return self.secret[48:] + cipher.encryptor().update(nonce)

    def read_document(self, data: bytes, what: str, bytes_max: int = _DOCUMENT_BYTES_MAX) -> Any:
        """Decrypt and parse the configuration, an index, a snapshot or a lock."""
        with parsing(what):
            plain = self.decrypt(data)
            if len(plain) > bytes_max:
                raise ValueError(f"it has more than {bytes_max} bytes")
            return parse_json(_decompress(plain[1:], bytes_max) if plain[0] == _COMPRESSED else plain)


def document(value: object, *, compress: bool) -> bytes:
    """Return the plain text of a file for :meth:`RepositoryKey.read_document`."""
    text = json.dumps(value, separators=(",", ":")).encode()
    return bytes([_COMPRESSED]) + compression.compress(text) if compress else text


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _decompress(frame: bytes, bytes_max: int) -> bytes:
    try:
        return compression.decompress_exactly_one(frame, bytes_max)
    except compression.ZstdError as error:
        raise ValueError(str(error)) from error


def content_size(blob: Blob, plain: bytes) -> int:
    return blob.content_bytes or len(plain)


def memory_for(blob: Blob, plain: bytes) -> AbstractContextManager[object]:
    """Let only one thread of all jobs work on a large blob. Parsing a tree takes a multiple of its size."""
    return _large_blob_lock if content_size(blob, plain) > _LARGE_BYTES else nullcontext()


def content_of(blob: Blob, plain: bytes) -> bytes:
    """Decompress a decrypted blob, and verify its hash."""
    with parsing(f"the blob {blob.name[1:5].hex()}"):
        size = content_size(blob, plain)
        content = _decompress(plain, size) if blob.content_bytes else plain
        if len(content) != size or hashlib.sha256(content).digest() != blob.name[1:]:
            raise ValueError("its content does not match its hash")
    return content


def references_of(tree: bytes) -> set[bytes]:
    """Return the names of the blobs to which a tree refers."""
    with parsing("a directory of the backup"):
        nodes = parse_json(tree, object_pairs_hook=_references_only).get("nodes", ())
        names = {DATA + bytes.fromhex(part) for node in nodes for part in node.get("content", ())}
        names |= {tree_name(node["subtree"]) for node in nodes if "subtree" in node}
        if any(len(name) != 33 for name in names):
            raise ValueError("it has an invalid hash")
    return names


def references_in(blob: Blob, plain: bytes) -> set[bytes]:
    """Return the names of the blobs to which a decrypted tree refers."""
    with memory_for(blob, plain):
        return references_of(content_of(blob, plain))


def _references_only(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Drop the other values of a JSON object, which would take most of the memory. Raises ValueError for a key that
    restic would read differently: Go ignores the case of keys, and merges the values of a repeated key."""
    found = {}
    for key, value in pairs:
        if key.casefold() in _REFERENCE_KEYS:
            if key in found or key not in _REFERENCE_KEYS:
                raise ValueError(f"it has the ambiguous key {key!r}")
            found[key] = value
    return {key: value for key, value in found.items() if value}


def unpack(pack: bytes | bytearray, key: RepositoryKey) -> Iterator[tuple[Blob, bytes]]:
    """Yield each blob of a pack with its decrypted bytes, which :func:`content_of` has yet to verify."""
    with parsing("an uploaded pack"):
        for blob in read_header(lambda length: pack[-length:], key):
            yield blob, key.decrypt(pack[blob.offset : blob.end])


def read_header(read_end: Callable[[int], bytes | bytearray], key: RepositoryKey) -> Iterator[Blob]:
    """Yield the blobs of a pack. ``read_end`` returns that many bytes from its end. Use it within :func:`parsing`."""
    (header_bytes,) = _HEADER_LENGTH.unpack(read_end(_HEADER_LENGTH.size))
    if header_bytes > _HEADER_BYTES_MAX:
        raise ValueError("its header is too long")
    header = key.decrypt(read_end(_HEADER_LENGTH.size + header_bytes)[: -_HEADER_LENGTH.size])
    position = 0
    offset = 0
    while position < len(header):
        entry = _COMPRESSED_ENTRY if header[position] & _COMPRESSED else _PLAIN_ENTRY
        kind, length, *content_bytes, digest = entry.unpack_from(header, position)
        blob = Blob(bytes([kind & ~_COMPRESSED]) + digest, offset, length, sum(content_bytes))
        yield blob
        position += entry.size
        offset = blob.end


def pack_size(blobs: Iterable[Blob]) -> int:
    """Return the size of the pack that has exactly these blobs."""
    size = sum(blob.length + (_COMPRESSED_ENTRY if blob.content_bytes else _PLAIN_ENTRY).size for blob in blobs)
    return size + NONCE_BYTES + _MAC_BYTES + _HEADER_LENGTH.size


def lay_out(encrypted: Iterable[tuple[Blob, bytes]]) -> tuple[list[Blob], bytearray]:
    """Put encrypted blobs one after the other. Return their new positions, and the bytes."""
    blobs = []
    pack = bytearray()
    for blob, data in encrypted:
        blobs.append(blob._replace(offset=len(pack), length=len(data)))
        pack += data
    return blobs, pack


def pack_ending(blobs: Sequence[Blob], key: RepositoryKey, nonce: bytes) -> bytes:
    """Return the header that follows the blobs of a pack."""
    entries = (
        _COMPRESSED_ENTRY.pack(one.name[0] | _COMPRESSED, one.length, one.content_bytes, one.name[1:])
        if one.content_bytes
        else _PLAIN_ENTRY.pack(one.name[0], one.length, one.name[1:])
        for one in blobs
    )
    header = key.encrypt(b"".join(entries), nonce)
    return header + _HEADER_LENGTH.pack(len(header))


def index_of(packs: Mapping[str, Iterable[Blob]]) -> dict[str, Any]:
    def entry(blob: Blob) -> dict[str, Any]:
        found = {"id": blob.name[1:].hex(), "type": _KINDS[blob.kind], "offset": blob.offset, "length": blob.length}
        return {**found, "uncompressed_length": blob.content_bytes} if blob.content_bytes else found

    return {"packs": [{"id": pack, "blobs": list(map(entry, blobs))} for pack, blobs in packs.items()]}


def blobs_in(index: Any) -> Iterator[tuple[str, Blob]]:
    """Yield each blob of an index with the id of its pack."""
    with parsing("an index of the repository"):
        for pack in index["packs"] or ():
            for one in pack["blobs"] or ():
                name = (TREE if one["type"] == "tree" else DATA) + bytes.fromhex(one["id"])
                yield pack["id"], Blob(name, one["offset"], one["length"], one.get("uncompressed_length", 0))
