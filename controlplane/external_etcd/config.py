"""The address and credentials of the external etcd: immutable, and validated once. ``repr`` hides the secrets.

Secrets come from a file or the environment, never from the command line, which every process of the machine can read.
"""

from __future__ import annotations

import os
import ssl
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.base.formats.text import TextError, read_text
from controlplane.base.security.key_loading import load_key_pair
from controlplane.pb.quarterdeck.internal.v1.stores_pb2 import EtcdAccess

SCHEME: Final = "etcd://"
#: The environment variable with the password of ``--store-user``.
PASSWORD_VARIABLE: Final = "QD_STORE_PASSWORD"  # noqa: S105 - a name, not a secret
LEASE_TTL_S: Final = 3
#: The file in a replica's data directory with the newest revision that it has seen.
REVISION_FILE: Final = "etcd-revision"
#: A snapshot file in the same directory, with only the keys of the installation.
INSTALLATION_FILE: Final = "installation.qdsnap"


@dataclass(frozen=True, slots=True)
class StoreConfig:
    """An etcd cluster as a store.

    Attributes:
        endpoints: ``host:port`` of its members.
        ca, cert, key: PEM files, or their contents. ``ca`` turns TLS on. ``cert`` and ``key`` are this client's
            certificate, and must be given together.
        user, password: credentials for etcd's own authentication. Empty: no authentication.
        lease_ttl_s: how long a replica that hangs or is cut off keeps its leadership. If this is shorter than a
            failover of etcd itself, then a new etcd leader also costs the control plane its leader.
    """

    endpoints: tuple[str, ...]
    ca: Path | bytes | None = None
    cert: Path | bytes | None = None
    key: Path | bytes | None = field(default=None, repr=False)
    user: str = ""
    password: str = field(default="", repr=False)
    lease_ttl_s: int = LEASE_TTL_S

    @classmethod
    def parse(
        cls,
        address: str,
        *,
        ca: Path | None = None,
        cert: Path | None = None,
        key: Path | None = None,
        user: str = "",
        password: str = "",
        lease_ttl_s: int = LEASE_TTL_S,
    ) -> StoreConfig:
        """Parse an address such as ``etcd://host:2379,host2:2379``, with its options.

        Raises:
            ConfigError: names the invalid setting. A password in the address is not repeated.
        """
        # Every process that reads settings imports this module, and the package of the clients imports all kinds.
        from controlplane.client.endpoints import parse_endpoints

        if not address.startswith(SCHEME):
            raise ConfigError(f"--store {address.partition('@')[2] or address!r}: want {SCHEME}HOST:PORT,HOST:PORT")
        hosts = address.removeprefix(SCHEME).rstrip("/")
        if "@" in hosts:
            raise ConfigError(
                "--store: do not put a user or password into the address, because other processes can read it; use "
                f"--store-user, and --store-password-file or the variable {PASSWORD_VARIABLE}"
            )
        config = cls(tuple(parse_endpoints(hosts)), ca, cert, key, user, password, lease_ttl_s)
        config.validate()
        return config

    def validate(self) -> None:
        """Check the relations between the fields.

        Raises:
            ConfigError: names the invalid setting and the allowed values.
        """
        if (self.cert is None) != (self.key is None):
            raise ConfigError("--store-cert and --store-key: give both or none")
        if self.cert is not None and self.ca is None:
            raise ConfigError(
                "--store-cert needs --store-ca: a client certificate is shown only to a server whose certificate is "
                "verified"
            )
        if bool(self.user) != bool(self.password):
            raise ConfigError(
                "--store-user and a password must be given together; give the password with --store-password-file or "
                f"{PASSWORD_VARIABLE}"
            )
        if not 1 <= self.lease_ttl_s <= 60:
            raise ConfigError(f"--store-lease-s {self.lease_ttl_s}: want 1 to 60")

    @classmethod
    def of_access(cls, access: EtcdAccess, lease_ttl_s: int = LEASE_TTL_S) -> StoreConfig:
        files = (access.ca or None, access.cert or None, access.key or None)
        return cls(tuple(access.endpoints), *files, access.user, access.password, lease_ttl_s)

    def access(self) -> EtcdAccess:
        """Return the settings with the contents of their files, for other machines. Raises ConfigError."""
        return EtcdAccess(
            endpoints=self.endpoints, ca=_read(self.ca, "--store-ca"), cert=_read(self.cert, "--store-cert"),
            key=_read(self.key, "--store-key"), user=self.user, password=self.password,
        )  # fmt: skip

    def tls_context(self) -> ssl.SSLContext | None:
        """Read the files for a new connection. Return None without TLS. Raises ConfigError."""
        if self.ca is None:
            return None
        access, context = self.access(), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.set_alpn_protocols(["h2"])
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        problem = "--store-ca has no valid certificate"
        try:
            context.load_verify_locations(cadata=access.ca.decode())
            problem = "--store-cert and --store-key must be a certificate and its key, without a passphrase"
            if access.cert:
                load_key_pair(context, access.cert + access.key)
        except (OSError, ValueError) as error:
            raise ConfigError(f"{problem}: {error}") from error
        return context


def read_password(path: Path | None) -> str:
    """Return the password from the first line of a file, or from the environment. Return an empty string if there is
    neither.

    Raises:
        ConfigError: the file cannot be read.
    """
    if path is None:
        return os.environ.get(PASSWORD_VARIABLE, "")
    try:
        return read_text(path).partition("\n")[0].strip()
    except TextError as error:
        raise ConfigError(f"--store-password-file: {error}") from error


def _read(source: Path | bytes | None, option: str) -> bytes:
    """Return the ASCII text of a PEM file, in whichever encoding an editor has saved it."""
    if not isinstance(source, Path):
        return source or b""
    try:
        text = read_text(source)
    except TextError as error:
        raise ConfigError(f"{option}: {error}") from error
    if "-----BEGIN " not in text:
        raise ConfigError(f"{option} {source}: this is not a PEM file")
    return "".join(f"{line.strip()}\n" for line in text.splitlines()).encode("ascii", "ignore")
