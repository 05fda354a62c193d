"""Failpoints: named places around every durable step, at which a test can kill a real process or simulate a disk error.

For tests only. Failpoints are off unless the process was started with ``QUARTERDECK_FAILPOINTS``, and then the process
logs a warning. While they are off, a :data:`hit` costs nothing.

    QUARTERDECK_FAILPOINTS="wal.sync.before=kill@3,snapshot.rename.after=error:EIO"

=================  ====================================================================
``kill``           the process sends itself SIGKILL at the first hit
``kill@3``         the same, at the third hit
``spin``           an endless loop at the first hit, which simulates a bug
``delay:500``      every hit waits for this number of milliseconds
``error:EIO``      StorageError with this errno, at every hit
``error:ENOSPC@2`` StorageError with this errno, only at the second hit
=================  ====================================================================

Failpoints of a running process can be changed through a file, if :data:`FILE_VARIABLE` named one when the process
started. The process reads the file at its start and after each SIGUSR2. The file contains a specification as above. If
it is empty or missing, no failpoint is armed. The manager process of a replica reads the same file, so send it the
signal too.

Every name must be listed in :data:`FAILPOINTS`. The test that kills a process at each failpoint
(``tests/integration/test_crash_points.py``) uses this list, so it covers new names automatically. The failpoints of
``qd recover`` are tested beside it, and those of the scheduler in the experiment ``scheduler-kill``.
"""

from __future__ import annotations

import errno
import logging
import os
import signal
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError, StorageError

__all__ = [
    "FAILPOINTS",
    "FILE_VARIABLE",
    "VARIABLE",
    "arm",
    "arm_from_environment",
    "arm_from_file",
    "delays",
    "disarm",
    "hit",
]

_log = logging.getLogger("quarterdeck.failpoints")

VARIABLE: Final = "QUARTERDECK_FAILPOINTS"
FILE_VARIABLE: Final = "QUARTERDECK_FAILPOINTS_FILE"
_DELAY_MS_MAX: Final = 60_000

#: Describes the moment of each failpoint, by name.
FAILPOINTS: Final[Mapping[str, str]] = {
    "founding.write.after": "first start of a member: its identity is written under a temporary name",
    "founding.sync.after": "its identity is synced under the temporary name",
    "founding.rename.after": "its identity has its final name, and the directory is not synced",
    "founding.dirsync.after": "its identity is durable, and there is no log yet",
    "wal.write.before": "before a frame is written to the log",
    "wal.sync.before": "the frame is written, but not synced",
    "wal.sync.after": "the frame is durable, and nobody has been notified",
    "term.vote.before": "before a new term or vote is written",
    "term.vote.after": "the new term or vote is durable, and no message has been sent",
    "wal.roll.write.after": "a new log segment is written under its temporary name",
    "wal.roll.sync.after": "the new log segment is synced under its temporary name",
    "wal.roll.rename.after": "the new segment is renamed, and the directory is not synced",
    "wal.roll.dirsync.after": "the new segment's name is durable, and the old segment is still open",
    "wal.open.write.after": "at start: the last segment is rewritten under a temporary name",
    "wal.open.sync.after": "the rewritten segment is synced under its temporary name",
    "wal.open.rename.after": "the rewritten segment has replaced the old one, and the directory is not synced",
    "wal.open.dirsync.after": "the rewritten segment's name is durable",
    "wal.compact.before": "before old segments are removed",
    "wal.compact.remove.after": "an old segment is removed, and the directory is not synced",
    "wal.compact.dirsync.after": "the removal of the old segments is durable",
    "snapshot.begin.after": "the file of a snapshot is created",
    "snapshot.write.after": "a chunk of the snapshot is written",
    "snapshot.sync.before": "the snapshot is complete, but not synced",
    "snapshot.sync.after": "the snapshot is synced under its temporary name",
    "snapshot.rename.after": "the snapshot has its final name, and the directory is not synced",
    "snapshot.dirsync.after": "the snapshot is durable, and the log is not compacted yet",
    "snapshot.prune.remove.after": "an old snapshot is removed",
    "snapshot.receive.begin.after": "the file for a snapshot from the leader is created",
    "snapshot.receive.write.after": "a piece of the received snapshot is written",
    "snapshot.receive.verify.after": "the received snapshot is complete and verified, but not synced",
    "snapshot.receive.sync.after": "the received snapshot is synced under its temporary name",
    "snapshot.receive.rename.after": "the received snapshot has its final name, and the directory is not synced",
    "snapshot.receive.dirsync.after": "the received snapshot is durable, but not installed",
    "snapshot.install.before": "the state of the received snapshot is loaded, but not in use",
    "snapshot.install.state.after": "the state is from the snapshot, and the log is still the old one",
    "snapshot.install.log.after": "state and log in memory are from the snapshot, the log on disk is still the old one",
    "raft.ahead.after": "the log is being synced, and a leader has already sent the entries to its followers",
    "raft.send.before": "a step is durable, and its remaining messages are not sent",
    "raft.answer.before": "the messages of a step are sent, and the waiting requests are not answered",
    "apply.before": "before a committed entry is applied",
    "apply.after": "a committed entry is applied",
    "quarantine.write.after": "the quarantine mark of a directory is written under a temporary name",
    "quarantine.sync.after": "the quarantine mark is synced",
    "quarantine.rename.after": "the quarantine mark has its final name, and the directory is not synced",
    "quarantine.dirsync.after": "the quarantine mark is durable, and the replica is still running",
    "recover.prepare.after": "`qd recover` has created the new state beside the old one",
    "recover.old.after": "a part of the old state is moved away (four parts, four hits)",
    "recover.new.after": "a part of the new state is moved into place",
    "recover.supersede.after": "a survivor that was not chosen is marked as superseded",
    "recover.lift.after": "the chosen directory can be started again, and leftover files still exist",
    "recover.undo.after": "a part of an interrupted recovery is undone",
    "bind.before": "the scheduler has chosen nodes for pods, and has not written the bindings",
}


@dataclass(slots=True)
class _Armed:
    act: Callable[[str], None]
    at: int  # the hit at which to act, or 0 for every hit
    hits: int = 0
    waits: bool = False


_armed: dict[str, _Armed] = {}


#: Pass a failpoint: ``hit(name)``. Raises StorageError if the failpoint is armed with an error. While no failpoint is
#: armed, this is a C function that does nothing, because every write passes nine failpoints. Always call it as
#: ``failpoints.hit``, since the variable changes.
hit: Callable[[str], object] = bool
#: Whether an armed failpoint waits. The log then writes in its thread: a slow disk does not block the event loop.
delays = False


def _fire(name: str) -> None:
    if name not in FAILPOINTS:
        raise ConfigError(f"failpoint {name!r} is not in FAILPOINTS")
    armed = _armed.get(name)
    if armed is None:
        return
    armed.hits += 1
    if armed.at in (0, armed.hits):
        armed.act(name)


def _kill(name: str) -> None:
    _log.critical("failpoint kills this process name=%s", name)
    logging.shutdown()
    os.kill(os.getpid(), signal.SIGKILL)


def _spin(name: str) -> None:
    _log.critical("failpoint runs an endless loop name=%s", name)
    while True:
        pass


#: Actions that happen only once: at the first hit, or at the given one.
_ACTIONS: Final[Mapping[str, Callable[[str], None]]] = {"kill": _kill, "spin": _spin}


def _failing(code: int) -> Callable[[str], None]:
    def act(name: str) -> None:
        raise StorageError(f"failpoint {name}: {os.strerror(code)}", errno=code)

    return act


def _delaying(delay_s: float) -> Callable[[str], None]:
    return lambda _name: time.sleep(delay_s)


def arm(spec: str) -> None:
    """Arm the failpoints of a specification, and disarm all others.

    Raises:
        ConfigError: the name or the action is unknown. The message lists the known ones.
    """
    armed: dict[str, _Armed] = {}
    for part in filter(None, (part.strip() for part in spec.split(","))):
        name, _, action = part.partition("=")
        what, _, count = action.partition("@")
        if name not in FAILPOINTS:
            raise ConfigError(f"{VARIABLE}: no failpoint {name!r}; `qd failpoints` lists them")
        if count and not (count.isdecimal() and int(count) > 0):
            raise ConfigError(f"{VARIABLE}: {part!r}: want @N with N 1 or more")
        if what in _ACTIONS:
            armed[name] = _Armed(_ACTIONS[what], int(count or 1))
        elif what.startswith("error:") and isinstance(code := getattr(errno, what.removeprefix("error:"), None), int):
            armed[name] = _Armed(_failing(code), int(count or 0))
        elif what.startswith("delay:") and (ms := what.removeprefix("delay:")).isdecimal() and int(ms) <= _DELAY_MS_MAX:
            armed[name] = _Armed(_delaying(int(ms) / 1000), int(count or 0), waits=True)
        else:
            raise ConfigError(
                f"{VARIABLE}: {part!r}: want NAME=kill, NAME=spin, NAME=error:EIO or NAME=delay:MS with at most "
                f"{_DELAY_MS_MAX} ms, each also with @N"
            )
    _arm(armed)
    if armed:
        _log.critical("FAILPOINTS ARMED: this process will fail on purpose; for tests only spec=%s", spec)


def arm_from_environment() -> None:
    """Arm the failpoints in :data:`VARIABLE`, if it is set. Raises ConfigError, like :func:`arm`."""
    arm(os.environ.get(VARIABLE, ""))


def arm_from_file() -> None:
    """Arm the failpoints in the file named by :data:`FILE_VARIABLE`, and disarm all others. An invalid file is logged
    and changes nothing."""
    try:
        text = Path(os.environ[FILE_VARIABLE]).read_text().strip()
    except FileNotFoundError:
        text = ""
    try:
        arm(text)
    except ConfigError as error:
        _log.error("failpoints not armed file=%s reason=%r", os.environ[FILE_VARIABLE], str(error))


def disarm() -> None:
    """Disarm all failpoints."""
    _arm({})


def _arm(armed: Mapping[str, _Armed]) -> None:
    global hit, delays
    _armed.clear()
    _armed.update(armed)
    hit = _fire if armed else bool
    delays = any(one.waits for one in armed.values())
