"""The test vectors of C2SP judge our reader of the age format."""

import hashlib
import io
import zlib

import pytest

from controlplane.base.errors import ConfigError, CorruptStateError
from controlplane.recovery.encryption import decrypt, parse_identity
from tests.go_programs import module_folder

pytestmark = [pytest.mark.long, pytest.mark.needs("go", "golang-go")]

_MODULE = "c2sp.org/CCTV/age@v0.0.0-20260829155415-4448f2097b2d"


def vectors():
    """Yield the vectors for X25519 keys. We have neither passphrases, armor, nor post-quantum keys."""
    for path in sorted((module_folder(_MODULE) / "testdata").iterdir()):
        head, _, file = path.read_bytes().partition(b"\n\n")
        pairs = [line.split(": ", 1) for line in head.decode().splitlines()]
        fields, keys = dict(pairs), [key for name, key in pairs if name == "identity" and "-PQ-" not in key]
        if "armored" not in fields and "passphrase" not in fields and not path.name.startswith("hybrid"):
            yield path.name, fields, keys, zlib.decompress(file) if "compressed" in fields else file


def outcome(file, keys):
    plain = io.BytesIO()
    try:
        decrypt(io.BytesIO(file), plain, [parse_identity(key) for key in keys], "the file")
    except ConfigError as error:
        return "no match" if "not one of them" in str(error) else "header failure", b""
    except CorruptStateError as error:
        text = str(error)
        kind = "HMAC" if "was changed" in text else "payload" if "chunk" in text else "header"
        return f"{kind} failure", plain.getvalue()
    return "success", plain.getvalue()


def test_each_vector_is_opened_or_refused_for_the_expected_reason():
    wrong, count = {}, 0
    for name, fields, keys, file in vectors():
        found, plain = outcome(file, keys)
        count += 1
        if found != fields["expect"] or (found == "success" and hashlib.sha256(plain).hexdigest() != fields["payload"]):
            wrong[name] = f"{found} instead of {fields['expect']}"
    assert wrong == {}
    assert count > 60
