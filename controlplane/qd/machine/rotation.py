"""One machine's part in replacing the certificate authority.

``qd certs rotate`` sends each step to the join servers, and the machines without a replica fetch it from there. Neither
a step nor the new key is in the store, so no snapshot contains the key, and no restore undoes a step.

Invariant: the command begins a step only when all machines have finished the previous one. So any two machines trust
each other's certificates at every moment. A step can be repeated after a crash.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from dataclasses import asdict, dataclass
from enum import IntEnum
from pathlib import Path
from typing import Any, Final, Self

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.files.atomic_files import write_public
from controlplane.base.files.presence import exists, is_file
from controlplane.base.security.identity import Identity
from controlplane.base.security.pki import Authority, KeyPair, read_certificate, split_certificates
from controlplane.qd.machine.settings import MachineSettings, has_authority_key, pki_of
from controlplane.qd.machine.succession import prove_successor

__all__ = [
    "RETIRED_FILE",
    "Rotation",
    "RotationStep",
    "follow_rotation",
    "is_rotating",
    "leave_authorities",
    "position_of",
]

#: The authorities that were replaced. With them, a restore recognizes older snapshots as those of this cluster.
RETIRED_FILE: Final = "retired-authorities.pem"
_FILE: Final = "rotation.json"
_FORMAT: Final = 1


class RotationStep(IntEnum):
    #: Trust the new authority besides the old one.
    TRUST = 1
    #: Use certificates of the new authority.
    SIGN = 2
    #: Trust only the new authority.
    RETIRE = 3


@dataclass(frozen=True, slots=True)
class Rotation:
    """A step of a replacement. Later replacements have higher numbers.

    Attributes:
        certificate, revocation_list: of the new authority, as PEM. A machine with a list needs one for each authority.
    """

    number: int
    step: RotationStep
    certificate: str
    revocation_list: str
    version: int = _FORMAT

    @property
    def position(self) -> tuple[int, int]:
        return self.number, self.step

    @classmethod
    def decode(cls, raw: Any) -> Self:
        """Raises ConfigError."""
        try:
            if raw["version"] > _FORMAT:
                raise ConfigError("a newer release has begun `qd certs rotate`: upgrade this machine")
            (certificate,) = split_certificates(raw["certificate"].encode())
            return cls(int(raw["number"]), RotationStep(raw["step"]), certificate.decode(), str(raw["revocation_list"]))
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise ConfigError(f"invalid step of `qd certs rotate`: {error!r}") from error

    @classmethod
    def load(cls, folder: Path) -> Self | None:
        """Return the last step that a machine has finished, unless the user has changed its authorities since."""
        pki = pki_of(folder)
        try:
            last = cls.decode(json.loads((pki.folder / _FILE).read_bytes()))
        except FileNotFoundError:
            return None
        except (OSError, ValueError) as error:
            raise ConfigError(f"cannot read {pki.folder / _FILE}: {error}; remove the file") from error
        trusted = split_certificates(pki.ca.read_bytes())
        return last if last.certificate.encode() == trusted[-1 if last.step is RotationStep.TRUST else 0] else None


def position_of(folder: Path) -> tuple[int, int]:
    return last.position if (last := Rotation.load(folder)) else (0, 0)


def is_rotating(folder: Path) -> bool:
    """Whether a machine has begun a rotation, and not finished it."""
    return (last := Rotation.load(folder)) is not None and last.step is not RotationStep.RETIRE


def leave_authorities(folder: Path, current: bytes) -> None:
    """Note which of its CAs were retired while a machine was away, and forget the step that it had reached."""
    pki = pki_of(folder)
    for one in split_certificates(pki.ca.read_bytes()):
        if one not in split_certificates(current):
            _append_once(pki.folder / RETIRED_FILE, one)
            (pki.folder / _FILE).unlink(missing_ok=True)


async def follow_rotation(
    folder: Path, machine: MachineSettings, rotation: Rotation, key: str, renew: Callable[[Identity], Awaitable[object]]
) -> None:
    """Take a step, unless this machine is beyond it.

    Args:
        key: the new authority's key. Only a machine that has the old key needs it.
        renew: gets a certificate from another machine.

    Raises:
        ConfigError, JoinError: the step is not finished.
    """
    if position_of(folder) >= rotation.position:
        return
    pki, new = pki_of(folder), rotation.certificate.encode()
    if not read_certificate(new).is_valid_at(SystemClock().wall_ms() / 1000):
        raise ConfigError("the new CA is not valid yet: set the clocks of all machines")
    old = b"".join(one for one in split_certificates(pki.ca.read_bytes()) if one != new)
    if is_file(pki.revoked):
        _append_once(pki.revoked, rotation.revocation_list.encode())
    if rotation.step is RotationStep.TRUST:
        _append_once(pki.ca, new)
    else:
        if has_authority_key(folder):
            prove_successor(folder, new)
            Authority(KeyPair(new + old, key.encode())).pair.save(pki.ca, pki.ca.with_suffix(".key"))
        else:
            write_public(pki.ca, new + old)
        await _use_newest_authority(folder, machine, renew)
    if rotation.step is RotationStep.RETIRE:
        _append_once(pki.folder / RETIRED_FILE, old)
        write_public(pki.ca, new)
    write_public(pki.folder / _FILE, json.dumps(asdict(rotation)).encode())


async def _use_newest_authority(
    folder: Path, machine: MachineSettings, renew: Callable[[Identity], Awaitable[object]]
) -> None:
    pki = pki_of(folder)
    for who in machine.identities:
        if pki.is_current(who):
            continue
        if has_authority_key(folder):
            pki.renew(pki.files(who).cert)
        else:
            await renew(who)
        if not pki.is_current(who):
            raise ConfigError(f"{who} has no valid certificate of the new CA yet")


def _append_once(path: Path, pem: bytes) -> None:
    present = path.read_bytes().rstrip() + b"\n" if exists(path) else b""
    if pem not in present:
        write_public(path, present + pem)
