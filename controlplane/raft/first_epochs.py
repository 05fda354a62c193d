"""Remembers on disk which members have run, so that none of them returns with an empty log.

Invariant: a member that has lost its log does not vote or acknowledge under its old identity. It has forgotten its
votes and entries, so it could elect a leader that lacks acknowledged writes.

Each handshake has a random *epoch*, and says whether the sender's log is empty. A replica saves the first epoch that it
sees of each member, and refuses an empty member with another epoch. A member keeps its own epoch across restarts while
its log is empty. The file is text, with a member id and an epoch in hexadecimal on each line.
"""

from __future__ import annotations

import logging
import re
from collections import UserDict
from contextlib import closing
from typing import Final

from controlplane.base.errors import StorageError
from controlplane.raft.disk import Disk, read_all

__all__ = ["FirstEpochs", "forget_epochs"]

_log = logging.getLogger("quarterdeck.raft")

_FILE: Final = "first-epochs"
_TEMP: Final = "first-epochs.tmp"
_LINE: Final = re.compile(r"^([0-9a-f]{16}) ((?:[0-9a-f]{2})*)$", re.MULTILINE)


class FirstEpochs(UserDict[int, bytes]):
    """Member id -> the first epoch of that member. Each assignment is saved. The constructor raises StorageError."""

    def __init__(self, disk: Disk) -> None:
        super().__init__()
        self._disk = disk
        text = read_all(disk, _FILE).decode(errors="replace") if disk.exists(_FILE) else ""
        self.data = {int(member, 16): bytes.fromhex(epoch) for member, epoch in _LINE.findall(text)}

    def __setitem__(self, member_id: int, epoch: bytes) -> None:
        self.data[member_id] = epoch
        try:
            self._save()
        except StorageError as error:  # a full disk must not cut the links of a replica that can still write its log
            _log.warning("event=first_epochs_not_saved reason=%r", str(error))

    def _save(self) -> None:
        text = "".join(f"{member_id:016x} {epoch.hex()}\n" for member_id, epoch in self.data.items())
        with closing(self._disk.open_append(_TEMP)) as file:
            file.truncate(0)
            file.append(text.encode())
            file.sync()
        self._disk.rename(_TEMP, _FILE)
        self._disk.fsync_dir("")


def forget_epochs(disk: Disk) -> None:
    """Remove the file, because it belongs to a log that is gone. Raises StorageError."""
    if disk.exists(_FILE):
        disk.remove(_FILE)
        disk.fsync_dir("")
