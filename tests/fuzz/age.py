"""An encrypted file yields the text that was encrypted, or is refused with a documented error. A key is refused, or
can be used.

Each input serves as a file, as a text to encrypt, as the text of a key, and as the bytes of a key.
"""

from __future__ import annotations

import io
from contextlib import suppress

import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from controlplane.base.errors import ConfigError, CorruptStateError
from controlplane.recovery.encryption import (
    bech32_decode,
    bech32_encode,
    decrypt,
    encrypt,
    identity_text,
    parse_identity,
    parse_recipient,
)

_KEY = X25519PrivateKey.from_private_bytes(b"k" * 32)
_OTHER_KEY = X25519PrivateKey.from_private_bytes(b"o" * 32)
_PLAIN = b"the state of a cluster"
_CHUNK_BYTES = 64 * 1024


def _encrypted(plain: bytes, *recipients: X25519PublicKey) -> bytes:
    file = io.BytesIO()
    encrypt(io.BytesIO(plain), file, recipients)
    return file.getvalue()


def _decrypted(file: bytes) -> bytes:
    plain = io.BytesIO()
    decrypt(io.BytesIO(file), plain, [_KEY], "the file")
    return plain.getvalue()


_FILE = _encrypted(_PLAIN, _KEY.public_key())
SEEDS = [
    _FILE,
    _encrypted(_PLAIN, _OTHER_KEY.public_key(), _KEY.public_key()),
    _FILE.replace(b"-> ", b"-> other a b\n" + b"A" * 64 + b"\n\n-> ", 1),
    identity_text(_KEY).encode(),
    bech32_encode("age", _KEY.public_key().public_bytes_raw()).encode(),
]
WORDS = ("-> X25519 ", "--- ", "A" * 43, "A" * 64 + "\n", "AGE-SECRET-KEY-1", "age1")


def _check_round_trip(data: bytes) -> None:
    """The length of the text is near the end of a chunk. The input also selects the byte at which the file is
    damaged."""
    plain = data.ljust(max(0, len(data) % 3 * _CHUNK_BYTES + len(data) % 5 - 2), b"x")
    file = _encrypted(plain, _KEY.public_key())
    assert _decrypted(file) == plain
    at = int.from_bytes(data[-3:]) % len(file)
    for damaged in (file[:at], file[:at] + bytes([file[at] ^ 1]) + file[at + 1 :], file + data + b"\0"):
        with pytest.raises((ConfigError, CorruptStateError)):
            _decrypted(damaged)


def _check_keys(data: bytes) -> None:
    text = data.decode(errors="replace")
    with suppress(ConfigError):
        assert identity_text(parse_identity(text)) == text.strip().upper()
    with_checksum = bech32_encode("age", data[:32])
    assert bech32_decode(with_checksum) == ("age", data[:32])
    for recipient in (text, with_checksum):
        with suppress(ConfigError):
            _encrypted(_PLAIN, parse_recipient(recipient))


def check(data: bytes) -> None:
    with suppress(ConfigError, CorruptStateError):
        assert _decrypted(data) == _PLAIN
    _check_round_trip(data)
    _check_keys(data)
