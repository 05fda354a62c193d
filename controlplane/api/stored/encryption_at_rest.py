"""Encrypt stored values as kube-apiserver does, with the same configuration file: an ``EncryptionConfiguration``.

An encrypted value is ``k8s:enc:<provider>:v1:<key name>:`` and the output of the provider. The first key of the first
provider encrypts new values; all keys can decrypt. The provider ``identity`` stands for plain values, which are refused
if it is not listed. See https://kubernetes.io/docs/tasks/administer-cluster/encrypt-data/.

The cluster's own private keys follow the rule for Secrets, but may always be plain; see ``replica.own_keys``.

============  =========================================================================================
``aesgcm``    12 random bytes, ciphertext, tag; the value's key in the store is authenticated with it
``aescbc``    16 random bytes, ciphertext padded by PKCS #7; nothing is authenticated
``secretbox`` 24 random bytes, tag, ciphertext (XSalsa20 and Poly1305)
============  =========================================================================================
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers import Cipher as BlockCipher
from cryptography.hazmat.primitives.ciphers import algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.padding import PKCS7

from controlplane.api.kinds import BUILT_IN
from controlplane.api.stored.storage import ENCRYPTED, REGISTRY, ClosedError, prefix_of
from controlplane.base.errors import ConfigError
from controlplane.base.rand import SystemRand
from controlplane.kube.encoding.config_file import Section, nearest, read_config

__all__ = ["OWN_KEYS", "PLAIN", "ClosedError", "Encryption", "OpenedValue", "is_sealed", "key_name_of", "resource_at"]

#: The provider of values that are not encrypted.
PLAIN: Final = "identity"
#: The prefixes of the store's keys that hold the cluster's own private keys.
OWN_KEYS: Final = (b"/quarterdeck/front-proxy", b"/quarterdeck/token-keys/")
#: Their encrypted values begin with this. Release 0.9.0 would replace a value with the usual beginning by the text of
#: an error, and would then accept tokens that are signed with that text.
_OWN_MARK: Final = b"quarterdeck:"
#: Nonces must not come from a seeded generator: two values with the same nonce and key reveal their contents.
_RAND: Final = SystemRand()
_REGISTRY: Final = REGISTRY.encode()
#: Group and resource of each built-in kind, by the part of its keys between ``/registry/`` and the object's namespace
#: or name. Earlier releases stored some kinds under their resource name, so that is listed too.
_BUILT_IN: Final = {
    place: (kind.group, kind.resource)
    for kind in BUILT_IN
    if kind.stored_kind is None
    for place in (kind.resource.encode(), prefix_of(kind)[len(_REGISTRY) : -1])
}
_BUILT_IN_GROUPS: Final = frozenset(kind.group for kind in BUILT_IN)
_VERSION: Final = re.compile(r"v\d+((alpha|beta)\d+)?")
#: The group of a custom kind has a dot.
_CUSTOM: Final = re.compile(r"(\*|[a-z0-9-]+)(\.[a-z0-9-]+){2,}")


class OpenedValue(NamedTuple):
    """A decrypted value. ``stale`` means that a new value would use another key or provider."""

    value: bytes
    stale: bool


class _Cipher(Protocol):
    """Encrypts and decrypts with one key of a provider. ``place`` is the value's key in the store."""

    def encrypt(self, place: bytes, value: bytes) -> bytes: ...

    def decrypt(self, place: bytes, sealed: bytes) -> bytes:
        """Decrypt a value. Raises ValueError if it was encrypted with another key, or is damaged."""
        ...


class _AesGcm:
    _NONCE: Final = 12

    def __init__(self, key: bytes) -> None:
        self._aead = AESGCM(key)

    def encrypt(self, place: bytes, value: bytes) -> bytes:
        nonce = _RAND.token(self._NONCE)
        return nonce + self._aead.encrypt(nonce, value, place)

    def decrypt(self, place: bytes, sealed: bytes) -> bytes:
        try:
            return self._aead.decrypt(sealed[: self._NONCE], sealed[self._NONCE :], place)
        except InvalidTag as error:
            raise ValueError("the key is wrong, or the value was changed") from error


class _AesCbc:
    _BLOCK: Final = 16

    def __init__(self, key: bytes) -> None:
        self._aes = algorithms.AES(key)

    def encrypt(self, place: bytes, value: bytes) -> bytes:
        start, padder = _RAND.token(self._BLOCK), PKCS7(self._BLOCK * 8).padder()
        encryptor = BlockCipher(self._aes, modes.CBC(start)).encryptor()
        return start + encryptor.update(padder.update(value) + padder.finalize()) + encryptor.finalize()

    def decrypt(self, place: bytes, sealed: bytes) -> bytes:
        decryptor = BlockCipher(self._aes, modes.CBC(sealed[: self._BLOCK])).decryptor()
        unpadder = PKCS7(self._BLOCK * 8).unpadder()
        padded = decryptor.update(sealed[self._BLOCK :]) + decryptor.finalize()
        return unpadder.update(padded) + unpadder.finalize()


class _SecretBox:
    def __init__(self, key: bytes) -> None:
        from nacl.secret import SecretBox  # installed by the extra `secretbox`

        self._box = SecretBox(key)

    def encrypt(self, place: bytes, value: bytes) -> bytes:
        return bytes(self._box.encrypt(value))

    def decrypt(self, place: bytes, sealed: bytes) -> bytes:
        from nacl.exceptions import CryptoError

        try:
            return self._box.decrypt(sealed)
        except CryptoError as error:
            raise ValueError("the key is wrong, or the value was changed") from error


_AES_KEYS: Final = (16, 24, 32)
#: The cipher of each provider, and the allowed lengths of its keys in bytes.
_PROVIDERS: Final[Mapping[str, tuple[Callable[[bytes], _Cipher], tuple[int, ...]]]] = {
    "aesgcm": (_AesGcm, _AES_KEYS),
    "aescbc": (_AesCbc, _AES_KEYS),
    "secretbox": (_SecretBox, (32,)),
}


class _Key(NamedTuple):
    """One encryption key. It decrypts the values that start with ``prefix``. ``cipher`` is None for plain values."""

    prefix: bytes
    cipher: _Cipher | None
    fingerprint: str = ""


class Encryption:
    """The rules of an encryption configuration. Use :meth:`read` to create it from a file."""

    def __init__(self, rules: Mapping[tuple[str, str], tuple[_Key, ...]]) -> None:
        """``rules`` holds the keys by group and resource. Each of these may be ``*``."""
        self._rules = rules

    @classmethod
    def read(cls, file: Path) -> Encryption:
        """Read a configuration file. Raises ConfigError with file, line and reason.

        Unknown keys are logged instead of refused, because earlier releases ran with such files.
        """
        top = read_config(file, "apiserver.config.k8s.io/v1", "EncryptionConfiguration")
        top.expect("apiVersion", "kind", "metadata", "resources")
        if top.is_cut:  # a truncated base64 key may still be valid, and values encrypted with it would be lost
            raise ConfigError(
                f"{file}: the file may be truncated: if it is complete, end its last line with a line break"
            )
        rules: dict[tuple[str, str], tuple[_Key, ...]] = {}
        for entry in _some(top, "resources"):
            entry.expect("resources", "providers")
            names = entry.texts("resources")
            if not names:
                raise entry.invalid("Required value: at least one resource is required", "resources")
            keys = tuple(key for provider in _some(entry, "providers") for key in _keys(provider))
            named = [_named(entry, names, number) for number in range(len(names))]
            for number, (group, resource) in enumerate(named):
                for wider in ((group, "*"), ("*", "*")):
                    if wider in rules:
                        why = f'resource "{names[number]}" is masked by earlier rule "{wider[1]}.{wider[0]}"'
                        raise entry.invalid(why, "resources", number)
                    if wider in named and wider != (group, resource):
                        why = "using overlapping resources such as 'secrets' and '*.' in the same resource list is not "
                        raise entry.invalid(f"{why}allowed as they will be masked", "resources", number)
                rules[group, resource] = rules.get((group, resource), ()) + keys
        return cls(rules)

    def fingerprints(self) -> tuple[str, ...]:
        """All keys as ``PROVIDER:NAME:FINGERPRINT``. A fingerprint tells secrets apart, but does not reveal them."""
        keys = (key for keys in self._rules.values() for key in keys)
        return tuple(sorted({f"{key_name_of(key.prefix)}:{key.fingerprint}" for key in keys}))

    def resources(self) -> tuple[str, ...]:
        """The resources whose new values are encrypted, as the file names them."""
        encrypted = (named for named, keys in self._rules.items() if keys[0].cipher is not None)
        return tuple(sorted(f"{resource}.{group}".removesuffix(".") for group, resource in encrypted))

    def has_rule_for(self, name: str) -> bool:
        """Whether a rule covers one of another configuration's :meth:`resources`, even if only with ``identity``."""
        resource, _, group = name.partition(".")
        return not self._rules.keys().isdisjoint([(group, resource), (group, "*"), ("*", "*")])

    def _keys_for(self, place: bytes) -> tuple[_Key, ...]:
        """The keys for the kind of the object at ``place``. Empty if its values are not encrypted."""
        found = ("", "secrets") if place.startswith(OWN_KEYS) else resource_at(place)
        if found is None:
            return ()
        rules = self._rules
        return rules.get(found) or rules.get((found[0], "*")) or rules.get(("*", "*")) or ()

    def seal(self, place: bytes, value: bytes) -> bytes:
        """Encrypt a value for the key ``place``, if the configuration says so."""
        keys = self._keys_for(place)
        if not keys or keys[0].cipher is None:
            return value
        mark = _OWN_MARK if place.startswith(OWN_KEYS) else b""
        return mark + keys[0].prefix + keys[0].cipher.encrypt(place, value)

    def open(self, place: bytes, value: bytes) -> OpenedValue:
        """Decrypt the value that is stored at the key ``place``.

        Raises:
            ClosedError: no key can decrypt it.
        """
        keys = self._keys_for(place)
        if place.startswith(OWN_KEYS):
            if not is_sealed(value):
                return OpenedValue(value, stale=bool(keys) and keys[0].cipher is not None)
            value = value.removeprefix(_OWN_MARK)
        sealed = value.startswith(ENCRYPTED)
        if not keys and not sealed:
            return OpenedValue(value, stale=False)
        why = ""
        for number, (prefix, cipher, _) in enumerate(keys):
            if cipher is None:
                if not sealed:
                    return OpenedValue(value, stale=number > 0)
            elif value.startswith(prefix):
                try:
                    return OpenedValue(cipher.decrypt(place, value[len(prefix) :]), stale=number > 0)
                except ValueError as error:
                    why = f"{shown(prefix)} cannot decrypt it: {error}"
        if not sealed:
            raise ClosedError("it is not encrypted, and the encryption configuration does not list identity for it")
        raise ClosedError(why or f"it is encrypted by {shown(value)}, which the encryption configuration does not have")


def is_sealed(value: bytes) -> bool:
    """Whether a value is encrypted, or stands for one that could not be decrypted."""
    return value.startswith((ENCRYPTED, _OWN_MARK + ENCRYPTED))


def key_name_of(value: bytes) -> str:
    """The provider and key name in the prefix of a stored value, such as ``aesgcm:key1``, or :data:`PLAIN`."""
    if not is_sealed(value):
        return PLAIN
    value = value.removeprefix(_OWN_MARK)
    provider, _, key = value[len(ENCRYPTED) : len(ENCRYPTED) + 300].partition(b":v1:")
    return (provider[:20] + b":" + key.partition(b":")[0]).decode(errors="backslashreplace")


def shown(value: bytes) -> str:
    """The provider and key name of an encrypted value, for messages."""
    provider, _, name = key_name_of(value).partition(":")
    return f"{provider!r}, key {name!r}"


def resource_at(place: bytes) -> tuple[str, str] | None:
    """Group and resource of the object that is stored at a key; None if the key belongs to no kind of this API."""
    if not place.startswith(_REGISTRY):
        return None
    first, _, rest = place[len(_REGISTRY) :].partition(b"/")
    second = rest.partition(b"/")[0]
    found = _BUILT_IN.get(first + b"/" + second) or _BUILT_IN.get(first)
    if found is None and b"." in first:  # a custom resource
        return first.decode(errors="replace"), second.decode(errors="replace")
    return found


# -- the configuration file -------------------------------------------------------------------------------------------


def _some(section: Section, name: str) -> list[Section]:
    found = section.sections(name)
    if not found:
        raise section.invalid(f"Required value: at least one {name.removesuffix('s')} is required", name)
    return found


def _named(entry: Section, names: list[str], number: int) -> tuple[str, str]:
    """Parse a resource name into group and resource: ``secrets``, ``*.apps``, ``*.`` (the core group), ``*.*``."""
    resource, _, group = names[number].partition(".")
    problem = ""
    if names[number] == "*":
        problem = "use '*.' to encrypt all the resources from core API group or *.* to encrypt all resources"
    elif not resource:
        problem = "must name a resource, such as secrets or deployments.apps"
    elif group == "*" and resource != "*":
        problem = "encrypting the same resource across groups is not supported"
    elif names[number] != names[number].lower():
        problem = "resource name should not contain capital letters"
    elif names.index(names[number]) != number:
        problem = "the same resource cannot be specified multiple times"
    elif (group, resource) == ("events.k8s.io", "events") or group == "extensions":
        problem = f"nothing is stored in the group {group!r}"
    elif not _may_be_stored(group, resource):
        problem = _unknown_resource(names[number])
    if problem:  # the value is not quoted, because it may be a key with the wrong indentation
        raise entry.invalid(f"Invalid value: {problem}", "resources", number)
    return group, resource


def _may_be_stored(group: str, resource: str) -> bool:
    """Whether a name in the file covers a built-in kind, or could cover a custom one."""
    if group == "*" or (group, resource) in _BUILT_IN.values():
        return True
    if resource == "*" and group in _BUILT_IN_GROUPS:
        return True
    # A custom kind can be in a built-in group such as networking.k8s.io, but hardly with such a similar name.
    if nearest(resource, [name for its_group, name in _BUILT_IN.values() if its_group == group]):
        return False
    first, _, rest = group.partition(".")
    if _VERSION.fullmatch(first) and rest in _BUILT_IN_GROUPS:  # kubectl's `deployments.v1.apps`
        return False
    return _CUSTOM.fullmatch(f"{resource}.{group}") is not None


def _unknown_resource(name: str) -> str:
    """Explain that a rule would encrypt nothing, and how to correct it without losing access to stored objects."""
    names = {f"{resource}.{group}".removesuffix(".") for group, resource in _BUILT_IN.values()}
    names |= {f"*.{group}" for group in _BUILT_IN_GROUPS}
    first_word = re.split(r"[.,\s]", name)[0]
    alike = sorted(one for one in names if one.startswith(first_word))
    meant = nearest(name, alike or names) or next(iter(alike), None)
    advice = f"did you mean {meant!r}?" if meant else "want PLURAL.GROUP, such as secrets or deployments.apps."
    return (
        f"no kind has this name, so the rule encrypts nothing; {advice} If the cluster has such objects already, "
        "they are plain: list identity as the last provider until you have rewritten them"
    )


def _keys(provider: Section) -> Iterable[_Key]:
    """The keys of one provider, in order."""
    provider.expect(*_PROVIDERS, "identity", "kms")
    known = [name for name in (*_PROVIDERS, "identity", "kms") if name in provider]
    if len(known) > 1:
        why = "more than one provider specified in a single element, should split into different list elements"
        raise provider.invalid(f"Invalid value: {why}")
    if not known:
        why = f"provider does not contain any of the expected providers: {', '.join(_PROVIDERS)}, identity"
        raise provider.invalid(f"Invalid value: {why}")
    name = known[0]
    if name == "identity":
        return [_Key(b"", None)]
    if name == "kms":
        why = "key management services are not supported here: use aesgcm, aescbc or secretbox, with keys in this file"
        raise provider.invalid(f"Forbidden: {why}", name)
    make, sizes = _PROVIDERS[name]
    section = provider.section(name)
    section.expect("keys")
    return [_key(one, name, make, sizes) for one in _some(section, "keys")]


def _key(key: Section, provider: str, make: Callable[[bytes], Any], sizes: tuple[int, ...]) -> _Key:
    key.expect("name", "secret")
    for field in ("name", "secret"):
        if not key.text(field):
            raise key.invalid(f"Required value: {field} is a mandatory field for a key", field)
    try:
        secret = base64.b64decode(key.text("secret").replace("\n", ""), validate=True)
    except binascii.Error, ValueError:
        raise key.invalid("Invalid value: secrets must be base64 encoded", "secret") from None
    if len(secret) not in sizes:
        wanted = " ".join(map(str, sizes))
        why = f"secret is not of the expected length, got {len(secret)}, expected one of [{wanted}]"
        raise key.invalid(f"Invalid value: {why}", "secret")
    try:
        cipher = make(secret)
    except ImportError as error:
        raise ConfigError("the provider secretbox needs PyNaCl: pip install 'quarterdeck[secretbox]'") from error
    fingerprint = hashlib.sha256(b"quarterdeck key fingerprint" + secret).hexdigest()[:16]
    return _Key(ENCRYPTED + f"{provider}:v1:{key.text('name')}:".encode(), cipher, fingerprint)
