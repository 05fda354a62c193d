"""The folder with a cluster's certificates, for ``qd certs`` and for local clusters.

Layout::

    pki/                    0700
      ca.crt ca.key         the certificate authority; the owner of the key controls the cluster. During a replacement,
                            ca.crt contains the new authority, followed by the old ones that are still trusted
      ca.crt.crl            revocation lists, if any certificate is revoked
      ca.crt.revoked        the revoked names (``base.security.revocations``)
      admin.crt admin.key   the administrator (group system:masters)
      members/NAME.crt .key
      nodes/NAME.crt .key
      users/NAME.crt .key

A renewed certificate has a new key, and the same subject and names as before. Running processes load it automatically.
"""

from __future__ import annotations

import math
import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from controlplane.base.clock import Clock, SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.files.presence import glob, is_file
from controlplane.base.security.identity import ADMINS, Identity, IdentityKind, user
from controlplane.base.security.pki import (
    CA_DAYS,
    LEAF_DAYS,
    Authority,
    Certificate,
    KeyPair,
    complete_pair,
    issued_by,
    issuers_of,
    read_certificate,
    split_certificates,
    write_public,
)
from controlplane.base.security.revocations import Revocations
from controlplane.transport.tls import TlsFiles, revoked_names_of

__all__ = ["ADMIN", "FOLDER", "IssuedCertificate", "Pki"]

#: Name of the folder in a cluster's folder.
FOLDER = "pki"
ADMIN = user("admin", (ADMINS,))
_GROUPS = {IdentityKind.MEMBER: "members", IdentityKind.NODE: "nodes", IdentityKind.USER: "users"}


@dataclass(frozen=True, slots=True)
class IssuedCertificate:
    """A certificate and its file."""

    path: Path
    certificate: Certificate


class Pki:
    """The certificates under ``folder``, which includes a certificate authority."""

    def __init__(self, folder: Path, clock: Clock | None = None) -> None:
        self.folder = folder
        self.ca = folder / "ca.crt"
        self._ca_key = folder / "ca.key"
        self.revoked = self.admin.revoked
        self.revoked_names = revoked_names_of(self.ca)
        self._clock = clock or SystemClock()

    @classmethod
    def create(cls, folder: Path, *, days: int = CA_DAYS, force: bool = False, clock: Clock | None = None) -> Pki:
        """Create an authority and the administrator's certificate.

        With ``force``, replace an existing authority. The old authority stays trusted until :meth:`retire`, and its
        certificates stay in use.

        Raises:
            ConfigError: there is an authority already (without ``force``), or the folder cannot be written.
        """
        made = cls(folder, clock)
        if made.exists and not force:
            raise ConfigError(
                f"{made.ca} exists. To replace this CA, use --force; both are then trusted until `qd certs retire`"
            )
        if days < 1:
            raise ConfigError(f"validity of {days} days: must be at least 1")
        try:
            folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            folder.chmod(0o700)
        except OSError as error:
            raise ConfigError(f"cannot write {folder}: {error.strerror or error}") from error
        authority = Authority.create("quarterdeck-ca", now_ms=made._clock.wall_ms(), days=days)
        now_s = made._clock.wall_ms() / 1000
        old = [pem for pem, found in made._authorities() if found.not_after_s > now_s] if made.exists else []
        if is_file(made.revoked):  # if there are revocation lists, every authority needs one
            with_new = made.revoked.read_bytes() + authority.revoke((), now_ms=made._clock.wall_ms())
            write_public(made.revoked, with_new)
        KeyPair(b"".join((authority.pair.certificate, *old)), authority.pair.key).save(made.ca, made._ca_key)
        if not is_file(made.admin.cert):
            made.issue(ADMIN)
        return made

    def retire(self, *, dry_run: bool = False) -> int:
        """Trust only the newest authority. Return the number of removed ones.

        Raises:
            ConfigError: certificates of the older authorities are still in use in this folder.
        """
        newest, *others = [pem for pem, _ in self._authorities()]
        left = [issued.path.stem for issued in self.all()
                if not issued.certificate.is_authority
                and not issued_by(newest, ssl.PEM_cert_to_DER_cert(issued.path.read_text()))]  # fmt: skip
        if left:
            raise ConfigError(
                f"{', '.join(left)}: these still use certificates of an older CA and would be refused. First "
                "run `qd certs renew`, and copy the new files to their machines"
            )
        if others and not dry_run:
            write_public(self.ca, newest)
        return len(others)

    def revoke(self, path: Path) -> None:
        """Revoke a certificate, and remove it and its key.

        Raises:
            ConfigError: the authority is being replaced, or did not issue the certificate.
        """
        if len(self._authorities()) > 1:
            raise ConfigError(f"{self.ca} contains several CAs; first finish the replacement: qd certs retire")
        authority = self._authority()
        if not authority.issued(path.read_bytes()):
            raise ConfigError(f"{path}: not a certificate of this CA")
        known = authority.revoked(self.revoked.read_bytes()) if is_file(self.revoked) else set()
        known.add(self._read(path).serial)
        write_public(self.revoked, authority.revoke(sorted(known), now_ms=self._clock.wall_ms()))
        path.with_suffix(".key").unlink(missing_ok=True)
        path.unlink()

    def complete_pairs(self) -> None:
        """Finish the renewals that a crash has interrupted. Raises ConfigError."""
        for key in self.folder.rglob("*.key"):
            complete_pair(key.with_suffix(".crt"), key)

    def revocations(self) -> Revocations:
        """Return the revoked names that this folder knows. Raises ConfigError."""
        return Revocations.load(self.revoked_names)

    def _authority(self, revocations: Revocations | None = None) -> Authority:
        return Authority.load(self.ca, self._ca_key, revocations)

    def _authorities(self) -> list[tuple[bytes, Certificate]]:
        """Return each authority in ca.crt as PEM and parsed, the newest first."""
        try:
            found = split_certificates(self.ca.read_bytes())
        except OSError as error:
            raise ConfigError(f"cannot read {self.ca}: {error.strerror or error}") from error
        return [(pem, read_certificate(pem)) for pem in found]

    @property
    def exists(self) -> bool:
        """Whether there is an authority."""
        return is_file(self.ca)

    @property
    def admin(self) -> TlsFiles:
        """The administrator's certificate files."""
        return self.files(ADMIN)

    def files(self, identity: Identity) -> TlsFiles:
        """Return the paths of the certificate files of ``identity``, which may not exist yet."""
        folder = self.folder if identity == ADMIN else self.folder / _GROUPS[identity.kind]
        return TlsFiles(self.ca, folder / f"{identity.name}.crt", folder / f"{identity.name}.key")

    def issue(self, identity: Identity, names: Sequence[str] = (), *, days: int = LEAF_DAYS) -> IssuedCertificate:
        """Issue a certificate for ``identity``, and replace an existing one. It is valid even if the name was revoked.

        Raises:
            ConfigError: there is no authority here, or the request is invalid.
        """
        return self._issue(identity, names, days, self.revocations())

    def reissue(self, identity: Identity, names: Sequence[str], *, days: int = LEAF_DAYS) -> IssuedCertificate:
        """Like :meth:`issue`, but the successor of a revoked certificate is revoked too. The exception is the
        administrator, whose certificate every machine needs."""
        if identity == ADMIN or not is_file(path := self.files(identity).cert):
            return self.issue(identity, names, days=days)
        return self._issue(identity, names, days, Revocations({identity.common_name: self._read(path).generation}))

    def _issue(
        self, identity: Identity, names: Sequence[str], days: int, revocations: Revocations
    ) -> IssuedCertificate:
        if not self.exists:
            raise ConfigError(f"no CA in {self.folder}; make one with: qd certs init")
        pair = self._authority(revocations).issue(identity, names=names, now_ms=self._clock.wall_ms(), days=days)
        files = self.files(identity)
        pair.save(files.cert, files.key)
        return IssuedCertificate(files.cert, read_certificate(pair.certificate))

    def ensure(self, identity: Identity, names: Sequence[str], *, left_days: int = 30) -> TlsFiles:
        """Return the files of ``identity``. They are created if they are missing, and renewed if they are due."""
        files = self.files(identity)
        if not (is_file(files.cert) and is_file(files.key)) or self.is_due(files.cert, left_days=left_days):
            self.reissue(identity, names)
        return files

    def days_of(self, identity: Identity) -> int:
        """Return the lifetime that the next certificate of ``identity`` keeps: that of its present one, or the default.

        The end of the authority may have shortened a certificate. Only a user then keeps the short lifetime, because it
        may have been the owner's choice, and a machine needs no such limit.
        """
        try:
            found = self._read(self.files(identity).cert)
        except ConfigError:  # the certificate is missing or damaged, and the new one replaces it
            return LEAF_DAYS
        days = max(1, round((found.not_after_s - found.issued_s) / 86_400))
        is_shortened = any(found.not_after_s == authority.not_after_s for _, authority in self._authorities())
        if is_shortened and (identity.kind is not IdentityKind.USER or identity == ADMIN):
            return max(days, LEAF_DAYS)
        return days

    def is_current(self, identity: Identity) -> bool:
        """Whether ``identity`` has a certificate of the newest authority, and it is not revoked."""
        if not (path := self.files(identity).cert).is_file() or self._read(path).is_revoked_by(self.revocations()):
            return False
        return bool(issuers_of(self._authorities()[0][0], path.read_bytes()))

    def is_due(self, path: Path, *, left_days: int = 30) -> bool:
        """Whether a certificate is not valid yet, is past half of its life, or expires within ``left_days``. The
        administrator's certificate is also due if it is revoked."""
        found = self._read(path)
        if path == self.admin.cert and found.is_revoked_by(self.revocations()):
            return True
        return self.left_s(path) < max(left_days * 86_400, (found.not_after_s - found.not_before_s) / 2)

    def left_s(self, path: Path) -> float:
        """Return the seconds until a certificate expires. Negative if it has expired or is not valid yet."""
        found, now_s = self._read(path), self._clock.wall_ms() / 1000
        return now_s - found.not_before_s if now_s < found.not_before_s else found.not_after_s - now_s

    def backdate(self) -> bool:
        """Make the newest authority and its revocation list valid, if they were made while the clock was ahead. Return
        whether a file has changed. Raises ConfigError."""
        old, now_ms = self._authority(), self._clock.wall_ms()
        lists = self.revoked.read_bytes() if is_file(self.revoked) else b""
        new, new_lists = old.backdated(now_ms), old.backdate_list(lists, now_ms)
        if new is not old:
            write_public(self.ca, b"".join((new.pair.certificate, *(pem for pem, _ in self._authorities()[1:]))))
        if new_lists != lists:
            write_public(self.revoked, new_lists)
        return new is not old or new_lists != lists

    def renew(self, path: Path, *, days: int = LEAF_DAYS) -> IssuedCertificate:
        """Replace a certificate with a new one for the same identity and names. Raises ConfigError."""
        old = self._read(path)
        return self.reissue(old.identity, old.names, days=days)

    def all(self) -> list[IssuedCertificate]:
        """Return every certificate, with the authorities first."""
        parts = [self.admin.cert]
        parts += [path for group in _GROUPS.values() for path in sorted(glob(self.folder / group, "*.crt"))]
        authorities = [IssuedCertificate(self.ca, found) for _, found in self._authorities()] if self.exists else []
        return authorities + [IssuedCertificate(path, self._read(path)) for path in parts if is_file(path)]

    def users(self, issued_before_ms: float = math.inf) -> list[Identity]:
        """Return the users whose certificates in this folder are valid now, except the administrator."""
        now_s = self._clock.wall_ms() / 1000
        revocations = self.revocations()
        certificates = map(self._read, sorted(glob(self.folder / _GROUPS[IdentityKind.USER], "*.crt")))
        return [
            one.identity
            for one in certificates
            if one.is_valid_at(now_s) and not one.is_revoked_by(revocations) and one.issued_s * 1000 <= issued_before_ms
        ]

    def _read(self, path: Path) -> Certificate:
        try:
            return read_certificate(path.read_bytes())
        except OSError as error:
            raise ConfigError(f"cannot read {path}: {error.strerror or error}") from error
        except ConfigError as error:
            raise ConfigError(f"{path}: {error}") from error
