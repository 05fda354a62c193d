"""Measure the bytes that an idle machine writes to its device, including the journal of the file system.

Three machines run ``qd server`` with its defaults: a replica, a manager, an agent and the archive. Each has its data
folder on an ext4 file system of its own, on a loop device whose counters the kernel keeps. This needs root.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import time
from pathlib import Path
from typing import Final

from chaos.cluster.machines import machines_on

__all__ = ["bytes_a_day"]

_NAMES: Final = ("m1", "m2", "m3")
_SETTLE_S: Final = 25.0
#: The image is sparse. It must be large enough for the reserves of the replica and the agent.
_DISK_BYTES: Final = 8 << 30


def bytes_a_day(folder: Path, source: Path, *, network: int, observed_s: float = 360.0) -> float:
    """Return the median of the bytes that each machine writes in a day. This blocks. Raises FaultError, or
    CalledProcessError without loop devices.

    Args:
        folder: an empty folder for the machines and the images of their disks.
        source: the folder with the packages ``controlplane`` and ``node`` that the machines run.
        network: as in ``Hosts``.
        observed_s: the default includes one compaction and one merge of the archive, which happen every five minutes.
    """
    with machines_on(folder, _NAMES, network=network) as machines:
        for name in _NAMES:
            _mount_disk(folder / name)
            machines.install(name, source)
        machines.form_cluster(_NAMES)
        time.sleep(_SETTLE_S)
        before = [_written_bytes(folder / name) for name in _NAMES]
        time.sleep(observed_s)
        written = [_written_bytes(folder / name) - known for name, known in zip(_NAMES, before, strict=True)]
        machines.qd(_NAMES[0], "status")  # a cluster that has failed writes little
    return statistics.median(written) * 86_400 / observed_s


def _mount_disk(place: Path) -> None:
    image = place.with_suffix(".img")
    with image.open("wb") as file:
        file.truncate(_DISK_BYTES)
    # Otherwise the kernel would initialize the file system during the measurement.
    options = "lazy_itable_init=0,lazy_journal_init=0"
    _run("mkfs.ext4", "-q", "-b", "4096", "-E", options, image)
    place.mkdir()
    _run("mount", "-o", "loop", image, place)
    (place / "lost+found").rmdir()
    place.chmod(0o700)


def _written_bytes(place: Path) -> int:
    """Sync the file system, and return the bytes that the device has written so far."""
    _run("sync", "--file-system", place)
    device = place.stat().st_dev
    return 512 * int(Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()[6])


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True)
