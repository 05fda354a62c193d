"""Gives processes of this machine wrong clocks, through libfaketime. One file for each process says how wrong its clock
is.

A process is under libfaketime if its file existed when the process started. After that, a change of the file takes
effect within a second. With ``monotonic``, the monotonic clock changes too, as when a machine is frozen and thawed.
Otherwise only the wall clock changes, as when an administrator sets the time.

libfaketime has a defect: ``time.sleep`` in a thread fails, and with ``monotonic`` a timed wait of a thread never ends.
So it is suitable only for replicas and agents, which use neither.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from controlplane.base.files.atomic_files import replace_file

__all__ = ["Clocks", "library"]

_LIBRARIES: Final = tuple(
    Path(folder) / "faketime" / "libfaketimeMT.so.1"
    for folder in (
        "/usr/lib/x86_64-linux-gnu",
        "/usr/lib/aarch64-linux-gnu",
        "/usr/lib64",
        "/usr/lib",
        "/usr/local/lib",
    )
)
_MONOTONIC_TOO: Final = ".monotonic"
_UNTIL_STARTED: Final = ".until-started"


def library() -> Path | None:
    """Return the path of libfaketime, or None if it is not installed (Debian: package faketime)."""
    return next((path for path in _LIBRARIES if path.exists()), None)


class Clocks:
    """The clock files of one cluster."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def set(self, name: str, *, offset_s: float = 0.0, rate: float = 1.0, monotonic: bool = False) -> None:
        """Set how wrong the clock of a process is: its offset, and its rate compared to the machine's clock."""
        self._folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        marker = self._folder / f"{name}{_MONOTONIC_TOO}"
        if monotonic:
            marker.touch()
        else:
            marker.unlink(missing_ok=True)
        # A rate of 1 is written too: if the file names no rate, libfaketime keeps the previous one.
        replace_file(self._file(name), f"{offset_s:+.3f}s x{rate:g}\n".encode(), mode=0o644, durable=False)
        (self._folder / f"{name}{_UNTIL_STARTED}").unlink(missing_ok=True)

    def right(self, name: str) -> None:
        """Correct the clock of a process. The process stays under libfaketime until it ends, and its next start is
        without it."""
        self.set(name)
        (self._folder / f"{name}{_UNTIL_STARTED}").touch()

    def clear(self, name: str) -> None:
        """Give the process the machine's clock from its next start on."""
        self._file(name).unlink(missing_ok=True)
        for marker in (_MONOTONIC_TOO, _UNTIL_STARTED):
            (self._folder / f"{name}{marker}").unlink(missing_ok=True)

    def environment(self, name: str) -> Mapping[str, str]:
        """Return the environment variables with which to start a process. Empty if there is no clock file for it."""
        found = library()
        if found is None or not self._file(name).exists() or (self._folder / f"{name}{_UNTIL_STARTED}").exists():
            return {}
        environment = {
            "LD_PRELOAD": str(found), "FAKETIME_TIMESTAMP_FILE": str(self._file(name).resolve()),
            "FAKETIME_CACHE_DURATION": "1",
        }  # fmt: skip
        if not (self._folder / f"{name}{_MONOTONIC_TOO}").exists():
            environment["FAKETIME_DONT_FAKE_MONOTONIC"] = environment["DONT_FAKE_MONOTONIC"] = "1"
            # With the monotonic clock left alone, libfaketime's fix for timed waits makes each wait last a second.
            # Python's threads use such waits for the interpreter's lock.
            environment["FAKETIME_FORCE_MONOTONIC_FIX"] = "0"
        return environment

    @staticmethod
    def faked(pid: int) -> str:
        """Return which clocks of a running process are under libfaketime: ``wall``, ``monotonic`` (both), or an empty
        string."""
        try:
            words = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
        except FileNotFoundError, PermissionError, ProcessLookupError:
            return ""
        if not any(word.startswith(b"FAKETIME_TIMESTAMP_FILE=") for word in words):
            return ""
        return "wall" if b"DONT_FAKE_MONOTONIC=1" in words else "monotonic"

    def _file(self, name: str) -> Path:
        return self._folder / f"{name}.clock"
