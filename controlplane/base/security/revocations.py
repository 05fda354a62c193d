"""Revokes all certificates of a name, without knowing them.

Each certificate has a generation in its subject, or else the generation 0. A revocation raises the lowest generation
that is accepted for a common name. A renewal keeps its generation, so only an administrator or a join token gives the
name a valid certificate again.

The list also has the revoked join tokens, and generations for all join tokens and for the keys that sign the tokens of
service accounts. Their names cannot be those of certificates.

Invariant: a generation never decreases. So all copies of the list can be merged in any order, and an older copy, such
as that of a restored snapshot, undoes nothing.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.base.files.atomic_files import write_public
from controlplane.base.formats.json_limits import parse_json

__all__ = ["JOIN_TOKENS", "REVOKED_NAMES_MAX", "REVOKED_PREFIX", "SIGNING_KEYS", "Revocations", "token_name"]

#: The store has one list for each authority, so that the snapshot of another cluster revokes nobody here.
REVOKED_PREFIX: Final = b"/quarterdeck/revoked/"
REVOKED_NAMES_MAX: Final = 10_000
_FORMAT: Final = 1
_NO_CERTIFICATE: Final = "quarterdeck: "
JOIN_TOKENS: Final = f"{_NO_CERTIFICATE}all join tokens"
SIGNING_KEYS: Final = f"{_NO_CERTIFICATE}signing keys"


def token_name(secret: str) -> str:
    """Return the name of a join token in the list. It does not reveal the secret."""
    return f"{_NO_CERTIFICATE}join token {hashlib.sha256(secret.encode()).hexdigest()[:16]}"


@dataclass(frozen=True, slots=True)
class Revocations:
    """The lowest valid generation of each revoked common name."""

    generations: Mapping[str, int] = field(default_factory=dict)

    def __bool__(self) -> bool:
        return bool(self.generations)

    def __or__(self, other: Revocations) -> Revocations:
        """Merge two lists. The result is this object if the other list adds nothing."""
        newer = {name: number for name, number in other.generations.items() if number > self.generation_of(name)}
        return Revocations({**self.generations, **newer}) if newer else self

    def generation_of(self, common_name: str) -> int:
        return self.generations.get(common_name, 0)

    @property
    def of_certificates(self) -> dict[str, int]:
        return {name: number for name, number in self.generations.items() if not name.startswith(_NO_CERTIFICATE)}

    def refuses_token(self, secret: str, generation: int) -> bool:
        """Whether a join token of a machine or a kubelet is revoked."""
        return token_name(secret) in self.generations or generation < self.generation_of(JOIN_TOKENS)

    def revoking(self, common_names: Iterable[str], now_ms: int) -> Revocations:
        """Add names. The time serves as the generation, because a counter would repeat itself if the list was lost.
        Raises ConfigError if the list is full."""
        longer = self | Revocations({name: max(self.generation_of(name) + 1, now_ms) for name in common_names})
        if len(longer.generations) > REVOKED_NAMES_MAX:
            raise ConfigError(f"a cluster can revoke at most {REVOKED_NAMES_MAX} names; use `qd certs rotate` instead")
        return longer

    def encode(self) -> bytes:
        return json.dumps({"version": _FORMAT, "generations": self.generations}, sort_keys=True).encode()

    @classmethod
    def decode(cls, data: bytes, where: str) -> Revocations:
        """Raises ConfigError."""
        try:
            raw = parse_json(data)
            if raw["version"] > _FORMAT:
                raise ConfigError(f"{where} has format version {raw['version']}; use the newer program that wrote it")
            if not all(type(number) is int and 0 < number < 1 << 63 for number in raw["generations"].values()):
                raise ValueError("a generation must be a positive number")
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise ConfigError(f"{where} is damaged ({error!r}); delete it, and the replicas restore it") from error
        return cls(raw["generations"])

    @classmethod
    def load(cls, path: Path) -> Revocations:
        """A missing file revokes nobody. Raises ConfigError."""
        try:
            return cls.decode(path.read_bytes(), str(path))
        except FileNotFoundError:
            return cls()
        except OSError as error:
            raise ConfigError(f"cannot read {path}: {error.strerror}") from error

    def add_to(self, path: Path) -> None:
        """Merge this list into a file. Raises ConfigError."""
        saved = Revocations.load(path)
        if (merged := saved | self) is not saved:
            write_public(path, merged.encode())
