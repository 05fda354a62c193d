"""Encryption of files to public keys: the age format, version 1, with X25519 recipients (C2SP: age.md).

The `age` tool opens files made here, and this module opens files made by `age`. The primitives come from
`cryptography`. A file has this format::

    age-encryption.org/v1
    -> X25519 <ephemeral share>           one stanza for each recipient: the file key, encrypted to it
    <wrapped file key>
    --- <HMAC of the header>
    16 bytes nonce, then chunks of 64 KiB, each sealed with ChaCha20-Poly1305 under its number and "last" flag

A reader detects a chunk that was altered, removed, moved or appended, and an altered header. At most two chunks are in
memory, whatever the size of the file.

A key file contains an identity (the secret key) as `age-keygen` writes it. A file of recipients contains one public key
a line. The secret key stays in its file, which has mode 0600: the code passes the path around and never displays the
key.
"""

from __future__ import annotations

import binascii
import hmac
import os
import re
import stat
from base64 import b64decode, b64encode
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path
from typing import BinaryIO, Final, Protocol

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError, CorruptStateError
from controlplane.base.formats.text import read_text
from controlplane.base.host.system import sync_to_disk
from controlplane.base.rand import SystemRand

MAGIC: Final = b"age-encryption.org/v1\n"
_OTHER_MAGIC: Final = b"age-encryption.org/"
_LABEL: Final = b"age-encryption.org/v1/X25519"
_CHUNK_BYTES: Final = 64 * 1024
_COPY_BYTES: Final = 1 << 20
_TAG_BYTES: Final = 16
_FILE_KEY_BYTES: Final = 16
_NONCE_BYTES: Final = 16
_MAC_BYTES: Final = 32
#: The first line of a stanza, and the bytes in a full line of its body.
_STANZA: Final = re.compile(rb"->(?: [!-~]+)+")
_LINE_BYTES: Final = 48
#: A recipient takes 98 bytes of a header, and the longest file of recipients contains 16,644 of them.
_HEADER_BYTES_MAX: Final = 2 << 20
_ZERO_NONCE: Final = b"\0" * 12


def is_encrypted(head: bytes) -> bool:
    """Return whether a file with this beginning is encrypted, by any version of age."""
    return head.startswith(_OTHER_MAGIC)


def encrypt(source: BinaryIO, target: Writable, recipients: Sequence[X25519PublicKey]) -> None:
    """Encrypt a whole file to the recipients. Without recipients, copy the file unchanged."""
    sealing = Encryptor(target, recipients) if recipients else None
    while part := source.read(_COPY_BYTES):
        (sealing or target).write(part)
    if sealing is not None:
        sealing.finish()


class Writable(Protocol):
    """A target that accepts bytes."""

    def write(self, data: bytes, /) -> int: ...


class Encryptor:
    """Encrypts bytes into ``target``: call :meth:`write` for all data, then :meth:`finish`."""

    def __init__(self, target: Writable, recipients: Sequence[X25519PublicKey]) -> None:
        """Raises ConfigError if there is no recipient."""
        if not recipients:
            raise ConfigError("encryption needs at least one recipient")
        rand = SystemRand()  # keys must come from the system's random source
        file_key = rand.token(_FILE_KEY_BYTES)
        nonce = rand.token(_NONCE_BYTES)
        head = MAGIC + b"".join(_wrap(file_key, recipient) for recipient in recipients) + b"---"
        self._target = target
        self._target.write(head + b" " + _b64(_mac(file_key, head)) + b"\n" + nonce)
        self._cipher = ChaCha20Poly1305(_derive(file_key, nonce, b"payload"))
        self._number = 0
        self._waiting = bytearray()

    def write(self, data: bytes) -> int:
        """Encrypt more of the plain text."""
        self._waiting += data
        # Hold back a full chunk too: it may be the last one, which needs the "last" flag.
        while len(self._waiting) > _CHUNK_BYTES:
            self._seal(bytes(self._waiting[:_CHUNK_BYTES]), last=False)
            del self._waiting[:_CHUNK_BYTES]
        return len(data)

    def finish(self) -> None:
        """Encrypt the last chunk. A file without it is refused as cut short."""
        self._seal(bytes(self._waiting), last=True)

    def _seal(self, chunk: bytes, *, last: bool) -> None:
        self._target.write(self._cipher.encrypt(_chunk_nonce(self._number, last), chunk, None))
        self._number += 1


def decrypt(source: BinaryIO, target: BinaryIO, identities: Sequence[X25519PrivateKey], where: str) -> None:
    """Decrypt a whole file. The data in ``target`` is verified only after this function returns.

    Raises:
        ConfigError: no given key opens the file, or the file has another version of the format.
        CorruptStateError: the file is damaged, cut short or was tampered with.
    """
    file_key = _open_header(source, identities, where)
    nonce = source.read(_NONCE_BYTES)
    if len(nonce) < _NONCE_BYTES:
        raise CorruptStateError(f"{where} is cut short")
    cipher = ChaCha20Poly1305(_derive(file_key, nonce, b"payload"))
    number = 0
    sealed = source.read(_CHUNK_BYTES + _TAG_BYTES)
    while True:
        following = source.read(_CHUNK_BYTES + _TAG_BYTES)
        last = not following
        try:
            chunk = cipher.decrypt(_chunk_nonce(number, last), sealed, None)
        except (InvalidTag, ValueError) as error:
            raise CorruptStateError(f"{where} is damaged or cut short: chunk {number} does not authenticate") from error
        if last and not chunk and number > 0:
            raise CorruptStateError(f"{where} ends with an empty chunk")
        target.write(chunk)
        if last:
            return
        sealed = following
        number += 1


def _open_header(source: BinaryIO, identities: Sequence[X25519PrivateKey], where: str) -> bytes:
    """Read the file up to the end of the header. Return the file key."""
    first = source.readline(len(MAGIC) + 32)
    if first != MAGIC:
        if is_encrypted(first):
            raise ConfigError(f"{where} is encrypted in a format that this version cannot read: {first[:40]!r}")
        raise CorruptStateError(f"{where} is not an encrypted file, or its beginning is damaged")
    head = bytearray(first)

    def next_line() -> bytes:
        line = source.readline(_HEADER_BYTES_MAX)
        head.extend(line)
        if not line.endswith(b"\n") or len(head) > _HEADER_BYTES_MAX:
            raise _damaged(where)
        return line[:-1]

    stanzas: list[tuple[bytes, bytes]] = []
    while _STANZA.fullmatch(line := next_line()):
        kind, *arguments = line.split()[1:]
        body = bytearray(part := _un64(next_line(), where))
        while len(part) == _LINE_BYTES:  # only a shorter line ends the body
            body += (part := _un64(next_line(), where))
        if len(part) > _LINE_BYTES:
            raise _damaged(where)
        if kind == b"X25519":  # stanzas of other kinds are for other keys
            shares = [_un64(one, where) for one in arguments]
            if [len(one) for one in (*shares, body)] != [_KEY_BYTES, _FILE_KEY_BYTES + _TAG_BYTES]:
                raise _damaged(where)
            stanzas.append((shares[0], bytes(body)))
    if not line.startswith(b"--- ") or len(mac := _un64(line[4:], where)) != _MAC_BYTES:
        raise _damaged(where)
    signed = bytes(head[: -len(line) - 1]) + b"---"
    for share, wrapped in stanzas:
        for identity in identities:
            try:
                file_key = _unwrap(share, wrapped, identity)
            except ValueError as error:  # the share has a low order, so everybody knows the secret
                raise _damaged(where) from error
            if file_key is None:
                continue
            if not hmac.compare_digest(mac, _mac(file_key, signed)):
                raise CorruptStateError(f"the header of {where} was changed after the encryption")
            return file_key
    raise ConfigError(
        f"{where} is encrypted to {len(stanzas)} recipients, and this key is not one of them; use another key file"
    )


def _wrap(file_key: bytes, recipient: X25519PublicKey) -> bytes:
    ephemeral = X25519PrivateKey.generate()
    share = ephemeral.public_key().public_bytes_raw()
    key = _wrap_key(ephemeral.exchange(recipient), share, recipient)
    body = ChaCha20Poly1305(key).encrypt(_ZERO_NONCE, file_key, None)
    return b"-> X25519 " + _b64(share) + b"\n" + _b64(body) + b"\n"


def _unwrap(share: bytes, body: bytes, identity: X25519PrivateKey) -> bytes | None:
    shared = identity.exchange(X25519PublicKey.from_public_bytes(share))
    key = _wrap_key(shared, share, identity.public_key())
    try:
        return ChaCha20Poly1305(key).decrypt(_ZERO_NONCE, body, None)
    except InvalidTag:
        return None


def _wrap_key(shared: bytes, share: bytes, recipient: X25519PublicKey) -> bytes:
    return _derive(shared, share + recipient.public_bytes_raw(), _LABEL)


def _derive(secret: bytes, salt: bytes, info: bytes) -> bytes:
    return HKDF(algorithm=SHA256(), length=32, salt=salt, info=info).derive(secret)


def _mac(file_key: bytes, head: bytes) -> bytes:
    return hmac.digest(_derive(file_key, b"", b"header"), head, sha256)


def _chunk_nonce(number: int, last: bool) -> bytes:
    return number.to_bytes(11, "big") + (b"\1" if last else b"\0")


def _b64(data: bytes) -> bytes:
    return b64encode(data).rstrip(b"=")


def _un64(text: bytes, where: str) -> bytes:
    try:
        data = b64decode(text + b"=" * (-len(text) % 4), validate=True)
    except binascii.Error as error:
        raise _damaged(where) from error
    if _b64(data) != text:
        raise _damaged(where)
    return data


def _damaged(where: str) -> CorruptStateError:
    return CorruptStateError(f"{where} has a damaged header")


# -- files of keys ---------------------------------------------------------------------------------------------------


_IDENTITY_KIND: Final = "age-secret-key-"
_RECIPIENT_KIND: Final = "age"
_KEY_BYTES: Final = 32
_FILE_BYTES_MAX: Final = 1 << 20
_MISTYPED: Final = "the secret is incomplete or mistyped; a secret has 74 characters and begins with AGE-SECRET-KEY-1"
_IDENTITY_TEXT: Final = re.compile(r"AGE-SECRET-KEY-1\w+", re.IGNORECASE | re.ASCII)


def generate_key_file(path: Path, *, now: datetime | None = None) -> str:
    """Create an identity in a new file of mode 0600. Return its recipient (the public key).

    Raises:
        ConfigError: the file exists already, or cannot be written.
    """
    identity = X25519PrivateKey.generate()
    secret = identity_text(identity)
    recipient = _recipient_text(identity.public_key())
    created = (now or datetime.fromtimestamp(SystemClock().wall_ms() / 1000, UTC)).strftime("%Y-%m-%dT%H:%M:%SZ")
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(descriptor, "w") as file:
            file.write(f"# created: {created}\n# public key: {recipient}\n{secret}\n")
            file.flush()
            sync_to_disk(file.fileno())
    except FileExistsError as error:
        raise ConfigError(
            f"{path} already exists, and overwriting a key makes the files encrypted to it unreadable. Choose another "
            "path"
        ) from error
    except OSError as error:
        raise ConfigError(f"cannot write {path}: {error.strerror}") from error
    return recipient


def read_identities(path: Path) -> list[X25519PrivateKey]:
    """Read the secret keys of a key file.

    Raises:
        ConfigError: the file cannot be read, other users may read it, or it contains no key.
    """
    mode = _mode(path)
    if mode & (stat.S_IRWXG | stat.S_IRWXO):
        raise ConfigError(
            f"{path} has mode {mode & 0o777:o}, so other users can read the key; run chmod 600 on the file"
        )
    return identities_in(path)


def identities_in(path: Path) -> list[X25519PrivateKey]:
    """Read the secret keys of a file, whatever its mode is. Notes around the keys are ignored. Raises ConfigError."""
    keys = []
    for number, line in _key_lines(path):
        kind, data = _decode(line, path, number)
        if kind != _IDENTITY_KIND:
            raise ConfigError(f"{path}, line {number}: not a secret key; want AGE-SECRET-KEY-1…")
        keys.append(X25519PrivateKey.from_private_bytes(data))
    if not keys:
        raise ConfigError(f"{path} contains no secret key; want a line AGE-SECRET-KEY-1…")
    return keys


def new_identity() -> str:
    """Return a new secret key as text."""
    return identity_text(X25519PrivateKey.generate())


def identity_text(identity: X25519PrivateKey) -> str:
    return bech32_encode(_IDENTITY_KIND, identity.private_bytes_raw()).upper()


def parse_identity(text: str) -> X25519PrivateKey:
    """Parse a secret key. Raises ConfigError, which does not quote the text."""
    try:
        kind, data = bech32_decode(text.strip())
    except ValueError:
        kind, data = "", b""
    if kind != _IDENTITY_KIND or len(data) != _KEY_BYTES:
        raise ConfigError(_MISTYPED)
    return X25519PrivateKey.from_private_bytes(data)


def read_recipients(path: Path) -> list[X25519PublicKey]:
    """Read the public keys of a file, which contains either recipients or identities.

    Raises:
        ConfigError: the file cannot be read, or contains no key.
    """
    keys = []
    for number, line in _key_lines(path, with_recipients=True):
        kind, data = _decode(line, path, number)
        if kind == _RECIPIENT_KIND:
            keys.append(_public_key(data, f"{path}, line {number}"))
        elif kind == _IDENTITY_KIND:
            keys.append(X25519PrivateKey.from_private_bytes(data).public_key())
        else:
            raise ConfigError(f"{path}, line {number}: not an X25519 key of age")
    if not keys:
        raise ConfigError(f"{path} contains no recipient; want a line age1…")
    return keys


def parse_recipient(text: str) -> X25519PublicKey:
    """Parse a public key. Raises ConfigError, which quotes only the beginning, because the text may be a secret key."""
    where = f"recipient {text[:12]!r}…"
    try:
        kind, data = bech32_decode(text.strip())
    except ValueError as error:
        raise ConfigError(f"{where}: {error}") from error
    if kind != _RECIPIENT_KIND or len(data) != _KEY_BYTES:
        raise ConfigError(f"{where}: want age1…, as printed by `qd snapshot keygen`")
    return _public_key(data, where)


def _public_key(data: bytes, where: str) -> X25519PublicKey:
    """Return a public key. Raises ConfigError for a point of low order, to which nothing can be encrypted."""
    key = X25519PublicKey.from_public_bytes(data)
    try:
        X25519PrivateKey.generate().exchange(key)
    except ValueError as error:
        raise ConfigError(
            f"{where}: no secret key belongs to this key; create one with `qd snapshot keygen`"
        ) from error
    return key


def _recipient_text(key: X25519PublicKey) -> str:
    return bech32_encode(_RECIPIENT_KIND, key.public_bytes_raw())


def _mode(path: Path) -> int:
    try:
        return path.stat().st_mode
    except OSError as error:
        raise ConfigError(f"key file {path} cannot be read: {error.strerror}") from error


def _key_lines(path: Path, *, with_recipients: bool = False) -> Sequence[tuple[int, str]]:
    """Return the keys of a file, with their line numbers. Only a file with a secret key may have notes, because a
    mistyped recipient must not be skipped."""
    numbered = enumerate(map(str.strip, read_text(path, bytes_max=_FILE_BYTES_MAX).splitlines()), 1)
    lines = [(number, line) for number, line in numbered if line and not line.startswith("#")]
    secrets = [(number, key) for number, line in lines for key in _IDENTITY_TEXT.findall(line)]
    recipients = [(number, line) for number, line in lines if with_recipients and line.lower().startswith("age1")]
    return sorted(secrets + recipients) if secrets else lines


def _decode(line: str, path: Path, number: int) -> tuple[str, bytes]:
    # Error messages leave out the line, because it may contain a secret key.
    try:
        kind, data = bech32_decode(line)
    except ValueError as error:
        advice = f": {_MISTYPED}" if _IDENTITY_TEXT.match(line) else ""
        raise ConfigError(f"{path}, line {number}: {error}{advice}") from error
    if len(data) != _KEY_BYTES:
        raise ConfigError(f"{path}, line {number}: a key of {len(data)} bytes, want {_KEY_BYTES}")
    return kind, data


# -- Bech32 (BIP 173): the checksummed text format of age's keys, with a prefix for the kind of key ------------------


_ALPHABET: Final = "qpzry9x8gf2tvdw0s3jn54khce6mua7l"
_GENERATOR: Final = (0x3B6A57B2, 0x26508E6D, 0x1EA119FA, 0x3D4233DD, 0x2A1462B3)
_CHECKSUM_LENGTH: Final = 6


def bech32_encode(kind: str, data: bytes) -> str:
    """Encode data with its checksum, after the prefix ``kind`` in lower case."""
    values = _regroup(data, 8, 5, pad=True)
    tail = _polymod([*_expand(kind), *values, *[0] * _CHECKSUM_LENGTH]) ^ 1
    values += [(tail >> 5 * (5 - i)) & 31 for i in range(_CHECKSUM_LENGTH)]
    return f"{kind}1{''.join(_ALPHABET[value] for value in values)}"


def bech32_decode(text: str) -> tuple[str, bytes]:
    """Return the kind, in lower case, and the data. Raises ValueError if the text is not valid Bech32."""
    if text not in (text.lower(), text.upper()):
        raise ValueError("the key mixes upper and lower case")
    kind, separator, rest = text.lower().rpartition("1")
    if not separator or not kind or len(rest) < _CHECKSUM_LENGTH or any(letter not in _ALPHABET for letter in rest):
        raise ValueError("the text is not a key in the format of age")
    values = [_ALPHABET.index(letter) for letter in rest]
    if _polymod([*_expand(kind), *values]) != 1:
        raise ValueError("the key's checksum does not match; the key was mistyped or truncated")
    return kind, bytes(_regroup(values[:-_CHECKSUM_LENGTH], 5, 8, pad=False))


def _expand(kind: str) -> list[int]:
    return [ord(letter) >> 5 for letter in kind] + [0] + [ord(letter) & 31 for letter in kind]


def _polymod(values: Iterable[int]) -> int:
    check = 1
    for value in values:
        top = check >> 25
        check = (check & 0x1FFFFFF) << 5 ^ value
        for bit, generator in enumerate(_GENERATOR):
            if top >> bit & 1:
                check ^= generator
    return check


def _regroup(values: Sequence[int] | bytes, from_bits: int, to_bits: int, *, pad: bool) -> list[int]:
    held = bits = 0
    regrouped = []
    for value in values:
        held = held << from_bits | value
        bits += from_bits
        while bits >= to_bits:
            bits -= to_bits
            regrouped.append(held >> bits & (1 << to_bits) - 1)
    if pad and bits:
        regrouped.append(held << (to_bits - bits) & (1 << to_bits) - 1)
    elif not pad and (bits >= from_bits or held & (1 << bits) - 1):
        raise ValueError("the key has superfluous bits at its end")
    return regrouped
