"""Remembers the computer on which a machine last ran, to tell a copy of its disk while the original is silent."""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

from controlplane.base.errors import ConfigError
from controlplane.base.files.atomic_files import write_private

__all__ = ["HARDWARE_FILE", "is_same_computer", "remember_computer"]

log = logging.getLogger("quarterdeck.machine")

HARDWARE_FILE: Final = "hardware-ids"
#: Of PCs and virtual machines, and of boards such as the Raspberry Pi. /etc/machine-id is copied with the disk.
_SERIALS: Final = ("/sys/class/dmi/id/product_uuid", "/proc/device-tree/serial-number")


def _ids(address: str | None = None) -> set[str]:
    """Return the serial numbers, and the MAC addresses of all devices or of the device with an IP address."""
    devices = [one for one in psutil.net_if_addrs().values() if address in (None, *(each.address for each in one))]
    found = {one.address for device in devices for one in device if one.family == psutil.AF_LINK}
    for path in _SERIALS:
        with suppress(OSError):  # this computer has none, or only root may read it
            found.update(Path(path).read_text(errors="replace").strip("\0").split())
    return found


def _saved(folder: Path) -> set[str]:
    path = folder / HARDWARE_FILE
    return set(path.read_text(errors="replace").split()) if path.exists() else set()


def remember_computer(folder: Path, address: str) -> None:
    """A failure is only logged, because a machine must start on a full disk."""
    try:
        if (ids := _ids(address)) != _saved(folder):
            write_private(folder / HARDWARE_FILE, "\n".join(sorted(ids)).encode())
    except ConfigError as error:
        log.warning("event=hardware_not_saved reason=%r", str(error))


def is_same_computer(folder: Path) -> bool | None:
    """Whether the machine last ran on this computer. None: unknown."""
    return saved <= _ids() if (saved := _saved(folder)) else None
