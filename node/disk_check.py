"""Tests the agent's disk, in threads of its own, because a call to a hung disk never returns.

A test opens a small file for writing, syncs it, and reads it from the device. Only few tests write, to spare flash
memory. A full disk passes, because ``kubelet.eviction`` deals with it.
"""

from __future__ import annotations

import errno
import logging
import os
import socket
import threading
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Final

from controlplane.base.timing.default_timeouts import HUNG_S
from controlplane.kube.objects import BAD_DISK

__all__ = ["DiskCheck"]

log = logging.getLogger("quarterdeck.agent")

_PAUSE_S: Final = 2.0
#: A disk is slow if this many tests in a row take this long. They follow each other after the short pause.
_SLOW_TESTS, _SLOW_S, _SHORT_PAUSE_S = 5, 0.3, 0.2
_WRITE_EVERY: Final = 30
_BLOCK: Final = bytes(4096)
#: The errors that say something about the disk, and not about this process or the free space.
_FAILURES: Final = frozenset(
    {errno.EROFS, errno.EIO, errno.ENXIO, errno.ENODEV, errno.ESTALE, errno.EBADMSG, errno.EUCLEAN}
)
#: The interval at which waiting connections are answered, and the time for a client to send its request.
_ACCEPT_S: Final = 0.2


class DiskCheck:
    """Tests the disk of a directory between :meth:`start` and :meth:`stop`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._stopped = threading.Event()
        #: The current test has taken too long, so its success proves no recovery.
        self._is_late = False
        #: Why the node cannot run pods. Empty while the disk works.
        self.trouble = ""
        self._slow_tests = 0

    @property
    def is_slow(self) -> bool:
        return self._slow_tests >= _SLOW_TESTS

    def start(self, listener: socket.socket) -> None:
        """Begin to test. ``listener`` is the agent's HTTP port. The event loop writes files and logs, so it stops when
        the disk hangs. A thread then answers in its place, so that ``qd status`` learns the cause."""
        threading.Thread(target=self._run, args=[listener], name="disk-check", daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()

    def _run(self, listener: socket.socket) -> None:
        for number in count():
            writes = number % _WRITE_EVERY == 0 or bool(self.trouble)
            test = threading.Thread(target=self._test, args=[writes], name="disk-test", daemon=True)
            self._is_late = False
            test.start()
            test.join(_SLOW_S)
            self._slow_tests = self._slow_tests + 1 if test.is_alive() else 0
            for _ in range(2):  # a pause of this whole process ends only one wait
                test.join((HUNG_S - _SLOW_S) / 2)
            if test.is_alive():
                self._is_late = True
                self.trouble = f"{BAD_DISK}: {self._folder} has not answered for {HUNG_S:g} s"
            while test.is_alive() and not self._stopped.wait(_ACCEPT_S):
                self._answer(listener)
            if self._stopped.wait(_SHORT_PAUSE_S if 0 < self._slow_tests < _SLOW_TESTS else _PAUSE_S):
                return

    def _test(self, writes: bool) -> None:
        before = self.trouble
        try:
            with open(os.open(self._folder / "disk-check", os.O_RDWR | os.O_CREAT, 0o600), "r+b", buffering=0) as file:
                file.write(_BLOCK if writes else b"")  # even an empty write waits for a frozen file system
                os.fdatasync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                os.pread(file.fileno(), len(_BLOCK), 0)
            self.trouble = self.trouble if self._is_late else ""
        except OSError as error:
            if error.errno in _FAILURES:
                self.trouble = f"{BAD_DISK}: {self._folder}: {error.strerror}"
            elif error.errno in (errno.ENOSPC, errno.EDQUOT) and not self._is_late:  # other errors prove no recovery
                self.trouble = ""
        if self.trouble != before:
            log.warning("event=disk_tested trouble=%r", self.trouble)

    def _answer(self, listener: socket.socket) -> None:
        """Answer the waiting requests, in the format of ``/readyz``."""
        with suppress(OSError):  # no connection is left
            while self.trouble:
                with listener.accept()[0] as connection, suppress(OSError):
                    connection.settimeout(_ACCEPT_S)
                    connection.recv(len(_BLOCK))
                    connection.sendall(os.fsencode(f"HTTP/1.0 503 Unavailable\r\n\r\n[-]disk failed: {self.trouble}\n"))
