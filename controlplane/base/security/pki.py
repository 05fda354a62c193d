"""Creates and reads certificates and certificate authorities. This module is the adapter for ``cryptography``.

Keys are ECDSA P-256. Only the owner can read a private key, from the moment when its file exists. The two files of a
pair are written atomically. The module uses the subjects of ``identity.py``, but knows nothing about folder layouts or
TLS contexts. Keys and serial numbers always come from the system's random generator, never from one that is passed in,
because they must not repeat.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import ipaddress
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from controlplane.base.errors import ConfigError
from controlplane.base.files.atomic_files import write_private, write_public
from controlplane.base.files.presence import exists
from controlplane.base.security.identity import Identity, IdentityError, IdentityKind, identity_of_subject, kubelet
from controlplane.base.security.revocations import REVOKED_PREFIX, Revocations

__all__ = [
    "CA_DAYS",
    "LEAF_DAYS",
    "Authority",
    "Certificate",
    "KeyPair",
    "SigningRequest",
    "complete_pair",
    "has_signed",
    "issued_by",
    "issuers_of",
    "read_certificate",
    "revocation_keys",
    "signature_of",
    "split_certificates",
    "write_private",
    "write_public",
]

#: Default validity, in days.
CA_DAYS: Final = 3650
LEAF_DAYS: Final = 365
_LIST: Final = re.compile(rb"-----BEGIN X509 CRL-----.+?-----END X509 CRL-----", re.DOTALL)
#: A certificate is valid from this long before its creation, because the clocks of machines differ.
_BACKDATE: Final = dt.timedelta(minutes=5)
_USER_KEYS: Final = (ec.EllipticCurvePublicKey, ed25519.Ed25519PublicKey, rsa.RSAPublicKey)
_DAMAGED: Final = (UnsupportedAlgorithm, x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType)


@dataclass(frozen=True, slots=True)
class KeyPair:
    """A certificate and its private key, both as PEM."""

    certificate: bytes
    key: bytes

    def save(self, certificate: Path, key: Path) -> None:
        """Write both files. If a crash separates them, :func:`complete_pair` finds the certificate of the new key.

        Raises:
            ConfigError: a folder cannot be written.
        """
        write_public(_pending(certificate), self.certificate)
        write_private(key, self.key)
        write_public(certificate, self.certificate)
        _pending(certificate).unlink(missing_ok=True)


def complete_pair(certificate: Path, key: Path) -> None:
    """Finish an interrupted :meth:`KeyPair.save` that has already replaced the key. Raises ConfigError."""
    if exists(_pending(certificate)) and exists(key):
        pending, public = _read(_pending(certificate)), _private_key(_read(key)).public_key()
        if x509.load_pem_x509_certificate(pending).public_key() == public:
            write_public(certificate, pending)
        _pending(certificate).unlink(missing_ok=True)


def _pending(certificate: Path) -> Path:
    return certificate.with_name(f".{certificate.name}.pending")


def _private_key(pem: bytes) -> ec.EllipticCurvePrivateKey:
    with contextlib.suppress(ValueError, TypeError, UnsupportedAlgorithm):
        if isinstance(key := serialization.load_pem_private_key(pem, password=None), ec.EllipticCurvePrivateKey):
            return key
    raise ConfigError("a private key is damaged, or is not an ECDSA key")


@dataclass(frozen=True, slots=True)
class Certificate:
    """The contents of a certificate. Times are in seconds since 1970. ``names`` are the DNS names and addresses in its
    SAN extension. For ``generation``, see ``revocations``."""

    common_name: str
    organizations: tuple[str, ...]
    serial: int
    not_before_s: float
    not_after_s: float
    names: tuple[str, ...]
    is_authority: bool
    issuer: str
    generation: int = 0

    @property
    def issued_s(self) -> float:
        """When one of our authorities has signed the certificate."""
        return self.not_before_s + _BACKDATE.total_seconds()

    def is_revoked_by(self, revocations: Revocations) -> bool:
        return self.generation < revocations.generation_of(self.common_name)

    def is_valid_at(self, now_s: float) -> bool:
        """Whether the certificate has begun and has not expired."""
        return self.not_before_s <= now_s < self.not_after_s

    @property
    def identity(self) -> Identity:
        """The identity in the certificate's subject. Raises IdentityError if there is none."""
        if self.is_authority:
            raise IdentityError(f"{self.common_name} is the certificate of a CA, which is not an identity")
        return identity_of_subject(self.common_name, self.organizations)


@dataclass(frozen=True, slots=True)
class SigningRequest:
    """The parts of a PKCS#10 request that a signer uses. ``names`` are the DNS names and addresses in its SAN."""

    identity: Identity
    key: CertificatePublicKeyTypes
    names: tuple[str, ...]

    @classmethod
    def read(cls, pem: bytes) -> SigningRequest:
        """Parse a request. Raises ValueError if it is damaged, its key is weak, or its subject is no identity."""
        try:
            asked = x509.load_pem_x509_csr(pem)
            subject, public, is_signed = asked.subject, asked.public_key(), asked.is_signature_valid
            names = _names(asked)
        except (ValueError, TypeError, *_DAMAGED) as error:
            raise ValueError(f"the request is not a PKCS#10 request in PEM: {error}") from error
        if not is_signed:
            raise ValueError("the request is not signed by its key")
        if not isinstance(public, _USER_KEYS) or (isinstance(public, rsa.RSAPublicKey) and public.key_size < 2048):
            raise ValueError("the key must be ECDSA, Ed25519, or RSA with at least 2048 bits")
        common, groups = (
            [str(attribute.value) for attribute in subject.get_attributes_for_oid(oid)]
            for oid in (NameOID.COMMON_NAME, NameOID.ORGANIZATION_NAME)
        )
        if len(common) != 1:
            raise ValueError(f"the subject has {len(common)} common names: want one, the name of the user")
        try:
            return cls(identity_of_subject(common[0], groups), public, names)
        except IdentityError as error:
            raise ValueError(str(error)) from error

    def node(self, *, serving: bool) -> str:
        """Return the name of the node whose kubelet asks for a client certificate, or for a serving certificate.

        Raises:
            ValueError: a kubelet does not make such a request.
        """
        if self.identity.kind is not IdentityKind.NODE:
            raise ValueError("the subject must have the common name system:node:NAME and the organization system:nodes")
        if bool(self.names) != serving:
            raise ValueError(f"the request must contain {'a' if serving else 'no'} DNS name or IP address")
        return self.identity.name


class Authority:
    """A certificate authority: its certificate and its signing key. ``revocations`` has the generations of the
    certificates that it issues."""

    def __init__(self, pair: KeyPair, revocations: Revocations | None = None) -> None:
        """Raises ConfigError if the pair is damaged, does not match, or does not belong to an authority."""
        self.pair = pair
        self._revocations = revocations or Revocations()
        try:
            self._certificate = x509.load_pem_x509_certificate(pair.certificate)
            key = serialization.load_pem_private_key(pair.key, password=None)
        except (ValueError, TypeError) as error:
            raise ConfigError(f"the CA's certificate or key is damaged: {error}") from error
        if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != self._certificate.public_key():
            raise ConfigError("the CA's key does not match its certificate")
        if not _is_authority(self._certificate):
            raise ConfigError("the certificate does not belong to a CA")
        self._key = key

    @classmethod
    def create(cls, common_name: str, *, now_ms: int, days: int = CA_DAYS) -> Authority:
        """Create an authority with a self-signed certificate."""
        key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])
        usage = _key_usage(signs_certificates=True)
        certificate = (
            _builder(name, name, key.public_key(), now_ms, days)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(usage, critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
            .sign(key, hashes.SHA256())
        )
        return cls(_pair(certificate, key))

    @classmethod
    def load(cls, certificate: Path, key: Path, revocations: Revocations | None = None) -> Authority:
        """Load an authority. Raises ConfigError if a file is missing or damaged."""
        return cls(KeyPair(_read(certificate), _read(key)), revocations)

    def backdated(self, now_ms: int) -> Authority:
        """Return this authority with a certificate that is valid already, for one that was made while the clock was
        ahead. Key, subject and end stay the same, so either certificate verifies all that the authority has issued."""
        old = self._certificate
        if old.not_valid_before_utc <= _utc(now_ms):
            return self
        builder = _builder(old.subject, old.issuer, self._key.public_key(), now_ms, None, until=old.not_valid_after_utc)
        for extension in old.extensions:
            builder = builder.add_extension(extension.value, extension.critical)
        return Authority(_pair(builder.sign(self._key, hashes.SHA256()), self._key))

    def backdate_list(self, lists: bytes, now_ms: int) -> bytes:
        """Return a file of revocation lists, with this authority's list made anew if it is not valid yet."""
        public, pem = self._key.public_key(), serialization.Encoding.PEM
        return b"".join(
            self.revoke(sorted(self.revoked(lists)), now_ms=now_ms)
            if found.is_signature_valid(public) and found.last_update_utc > _utc(now_ms)
            else found.public_bytes(pem)
            for found in _lists(lists)
        )

    def issue(self, identity: Identity, *, names: Sequence[str] = (), now_ms: int, days: int = LEAF_DAYS) -> KeyPair:
        """Issue a certificate with a new key for ``identity``. Members and nodes can use it as servers and clients, and
        users only as clients.

        Args:
            names: the DNS names and addresses of the server. Users have none.
            days: the validity, limited by the validity of the authority.

        Raises:
            ConfigError: the identity is invalid, a server has no name, or the authority has expired.
        """
        if identity.kind is not IdentityKind.USER and not names:
            raise ConfigError(f"{identity}: want at least one address or DNS name for its certificate")
        if days < 1:
            raise ConfigError(f"validity of {days} days: want at least 1")
        if identity_of_subject(identity.common_name, identity.organizations) != identity:
            raise ConfigError(f"{identity}: a certificate with this subject would have another identity")
        if _utc(now_ms) >= self._certificate.not_valid_after_utc:
            raise ConfigError("the CA has expired; make a new one with: qd certs init --force")
        key = ec.generate_private_key(ec.SECP256R1())
        return _pair(self._sign(identity, key.public_key(), names, now_ms, days), key)

    def issue_to_user(self, request: bytes, *, now_ms: int, seconds: int) -> bytes:
        """Issue a client certificate for a PKCS#10 request; both are PEM. Only the key, the common name and the
        organizations of the request are used.

        Raises:
            ValueError: the request is damaged, its key is weak, its subject is no user or an administrator, or the
                authority has expired.
        """
        asked = SigningRequest.read(request)
        if asked.identity.resembles_machine or asked.identity.is_admin:
            raise ValueError("certificates of replicas, nodes and administrators are issued only by: qd certs issue")
        return self._answer(asked.identity, asked.key, (), now_ms, seconds)

    def issue_to_kubelet(self, request: bytes, *, serving: bool, now_ms: int, seconds: int) -> bytes:
        """Issue a client certificate or a serving certificate for the PKCS#10 request of a kubelet; both are PEM.

        Raises:
            ValueError: the request is damaged or is not that of a kubelet, or the authority has expired.
        """
        asked = SigningRequest.read(request)
        return self._answer(kubelet(asked.node(serving=serving)), asked.key, asked.names, now_ms, seconds)

    def _answer(
        self, identity: Identity, public: CertificatePublicKeyTypes, names: Sequence[str], now_ms: int, seconds: int
    ) -> bytes:
        if _utc(now_ms) >= self._certificate.not_valid_after_utc:
            raise ValueError("the CA has expired")
        try:
            return self._sign(identity, public, names, now_ms, seconds / 86_400).public_bytes(
                serialization.Encoding.PEM
            )
        except ConfigError as error:  # a name is invalid
            raise ValueError(str(error)) from error

    def _sign(
        self, identity: Identity, public: CertificatePublicKeyTypes, names: Sequence[str], now_ms: int, days: float
    ) -> x509.Certificate:
        generation = self._revocations.generation_of(identity.common_name)
        subject = x509.Name(
            [x509.NameAttribute(NameOID.ORGANIZATION_NAME, group) for group in identity.organizations]
            + [x509.NameAttribute(NameOID.COMMON_NAME, identity.common_name)]
            + ([x509.NameAttribute(NameOID.GENERATION_QUALIFIER, str(generation))] if generation else [])
        )
        purposes = [ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH]
        if identity.kind is IdentityKind.KUBELET and names:
            purposes = [ExtendedKeyUsageOID.SERVER_AUTH]
        elif identity.kind in (IdentityKind.USER, IdentityKind.KUBELET):
            purposes = [ExtendedKeyUsageOID.CLIENT_AUTH]
        builder = (
            _builder(subject, self._certificate.subject, public, now_ms, days,
                     until=self._certificate.not_valid_after_utc)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(signs_certificates=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            .add_extension(
                x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False
            )
        )  # fmt: skip
        if names:
            builder = builder.add_extension(x509.SubjectAlternativeName([_san(name) for name in names]), critical=False)
        return builder.sign(self._key, hashes.SHA256())

    def revoke(self, serials: Iterable[int], *, now_ms: int) -> bytes:
        """Return the revocation list (PEM) of this authority. The list expires together with the authority, because all
        certificates would be refused after its end."""
        now = _utc(now_ms)
        made = (
            x509.CertificateRevocationListBuilder()
            .issuer_name(self._certificate.subject)
            .last_update(now - _BACKDATE)
            .next_update(self._certificate.not_valid_after_utc)
            .add_extension(x509.CRLNumber(now_ms), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
        )
        for serial in serials:
            one = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(now).build()
            made = made.add_revoked_certificate(one)
        return made.sign(self._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)

    def revoked(self, authorities: bytes) -> set[int]:
        """Return the serial numbers on this authority's revocation list in a file, if there is one."""
        public = self._key.public_key()
        return {one.serial_number for found in _lists(authorities) if found.is_signature_valid(public) for one in found}

    def issued(self, certificate: bytes) -> bool:
        """Return whether this authority signed a certificate (PEM)."""
        try:
            x509.load_pem_x509_certificate(certificate).verify_directly_issued_by(self._certificate)
        except ValueError, TypeError, InvalidSignature:
            return False
        return True


def _lists(authorities: bytes) -> list[x509.CertificateRevocationList]:
    try:
        return [x509.load_pem_x509_crl(found) for found in _LIST.findall(authorities)]
    except ValueError as error:
        raise ConfigError(f"the revocation list is damaged: {error}") from error


def issued_by(authorities: bytes, certificate: bytes) -> bool:
    """Return whether one of these authorities signed a certificate (DER), and no revocation list among them contains
    it. ``authorities`` is a PEM file with any number of authorities."""
    found = x509.load_der_x509_certificate(certificate)
    for listed in _lists(authorities):
        if listed.issuer == found.issuer and listed.get_revoked_certificate_by_serial_number(found.serial_number):
            return False
    for authority in x509.load_pem_x509_certificates(authorities):
        try:
            found.verify_directly_issued_by(authority)
        except ValueError, TypeError, InvalidSignature:
            continue
        return True
    return False


def issuers_of(authorities: bytes, certificate: bytes) -> list[Certificate]:
    """Return the authorities that signed a certificate; both are PEM. Raises ConfigError if either is damaged."""
    signed = x509.load_pem_x509_certificate(split_certificates(certificate)[0]).public_bytes(serialization.Encoding.DER)
    found = []
    for authority in split_certificates(authorities):
        if issued_by(authority, signed):
            with contextlib.suppress(ConfigError):  # a foreign authority may have a subject that we cannot represent
                found.append(read_certificate(authority))
    return found


def revocation_keys(authorities: bytes) -> list[bytes]:
    """Return the store's keys for the revocations of these authorities (PEM). Raises ConfigError."""
    keys = (x509.load_pem_x509_certificate(one).public_key() for one in split_certificates(authorities))
    return [REVOKED_PREFIX + x509.SubjectKeyIdentifier.from_public_key(key).digest.hex().encode() for key in keys]


def signature_of(key: bytes, message: bytes) -> bytes:
    """Sign a message with a private key (PEM). Raises ConfigError."""
    return _private_key(key).sign(message, ec.ECDSA(hashes.SHA256()))


def has_signed(certificate: bytes, message: bytes, signature: bytes) -> bool:
    """Whether the holder of a certificate (DER) has made this signature."""
    with contextlib.suppress(InvalidSignature):
        if isinstance(public := x509.load_der_x509_certificate(certificate).public_key(), ec.EllipticCurvePublicKey):
            public.verify(signature, message, ec.ECDSA(hashes.SHA256()))
            return True
    return False


def split_certificates(data: bytes) -> list[bytes]:
    """Split a PEM file into its certificates, each as PEM. Raises ConfigError if there is none, or one is damaged."""
    try:
        found = x509.load_pem_x509_certificates(data)
    except ValueError as error:
        raise ConfigError(f"not a certificate: {error}") from error
    return [certificate.public_bytes(serialization.Encoding.PEM) for certificate in found]


def read_certificate(data: bytes) -> Certificate:
    """Parse a certificate (PEM or DER).

    Raises:
        ConfigError: the data is not a certificate, or its subject has several common names.
    """
    try:
        if b"-----BEGIN CERTIFICATE" in data:  # text may precede it, for example in output of `openssl ca`
            found = x509.load_pem_x509_certificate(data)
        else:
            found = x509.load_der_x509_certificate(data)
        subject = found.subject
        names = _names(found)
        authority = _is_authority(found)
    except ValueError as error:
        raise ConfigError(f"not a certificate: {error}") from error
    common = [str(attribute.value) for attribute in subject.get_attributes_for_oid(NameOID.COMMON_NAME)]
    if len(common) != 1:
        raise ConfigError(f"the certificate has {len(common)} common names: want one")
    groups = subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)
    qualifiers = (str(one.value) for one in subject.get_attributes_for_oid(NameOID.GENERATION_QUALIFIER))
    return Certificate(
        common_name=common[0],
        organizations=tuple(str(attribute.value) for attribute in groups),
        serial=found.serial_number,
        not_before_s=found.not_valid_before_utc.timestamp(),
        not_after_s=found.not_valid_after_utc.timestamp(),
        names=names,
        is_authority=authority,
        issuer=found.issuer.rfc4514_string(),
        generation=next((int(one) for one in qualifiers if re.fullmatch("[0-9]{1,19}", one)), 0),
    )


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror or error}") from error


def _pair(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> KeyPair:
    pem = serialization.Encoding.PEM
    # Use the format "EC PRIVATE KEY". The Java client fabric8 reads EC keys in no other format.
    secret = key.private_bytes(pem, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption())
    return KeyPair(certificate.public_bytes(pem), secret)


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    public: CertificatePublicKeyTypes,
    now_ms: int,
    days: float | None,
    *,
    until: dt.datetime | None = None,
) -> x509.CertificateBuilder:
    now = _utc(now_ms)
    ends = filter(None, (None if days is None else now + dt.timedelta(days=days), until))
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _BACKDATE)
        .not_valid_after(min(ends))
    )


def _utc(now_ms: int) -> dt.datetime:
    return dt.datetime.fromtimestamp(now_ms // 1000, dt.UTC)


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )


def _san(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name.strip("[]")))
    except ValueError:
        try:
            return x509.DNSName(name)
        except ValueError as error:
            raise ConfigError(f"{name!r} is neither an address nor a DNS name: {error}") from error


def _names(certificate: x509.Certificate | x509.CertificateSigningRequest) -> tuple[str, ...]:
    try:
        found = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return ()
    addresses = [str(address) for address in found.get_values_for_type(x509.IPAddress)]
    return (*found.get_values_for_type(x509.DNSName), *addresses)


def _is_authority(certificate: x509.Certificate) -> bool:
    try:
        return certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except x509.ExtensionNotFound:
        return False
