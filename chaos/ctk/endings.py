"""Ends the faults of a run of Chaos Toolkit, however the run ends.

Chaos Toolkit plays no rollbacks after an interruption, and it waits for the activities in the background. So the faults
of this process are undone at a signal, at its exit, and after its death. Another process undoes them, because an
exiting interpreter starts no threads. A program that calls the actions without Chaos Toolkit keeps its faults, unless
they have a duration.
"""

from __future__ import annotations

import concurrent.futures
import logging
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

from chaos.cluster.driver import ClusterDriver
from chaos.cluster.undo import UndoList, only_one
from chaos.ctk.safeguards import make_safeguards_strict
from chaos.run.watchdog import expiry_command, watchdog
from controlplane.base.errors import ConfigError

__all__ = ["RUN", "ToolkitRun", "attach", "is_interruption", "is_toolkit"]

#: A safeguard sends SIGUSR1 or SIGUSR2.
_SIGNALS: Final = frozenset({signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2})


def is_toolkit() -> bool:
    """Whether Chaos Toolkit's runner is loaded in this process."""
    return "chaoslib.run" in sys.modules


def is_interruption(error: Exception) -> bool:
    """Whether an activity has failed because the run of Chaos Toolkit was interrupted."""
    return is_toolkit() and isinstance(
        error, concurrent.futures.CancelledError | sys.modules["chaoslib.exceptions"].InterruptExecution
    )


def _is_background() -> bool:
    return threading.current_thread() is not threading.main_thread()


class ToolkitRun:
    """The actions of this process. ``name`` marks their faults in the undo list."""

    def __init__(self) -> None:
        self.name = f"chaos-toolkit-{os.getpid()}"
        self._clusters: dict[Path, ClusterDriver] = {}
        self._watchdogs = ExitStack()
        #: Held during an action, and while the faults are undone.
        self._busy = threading.Lock()
        self._interrupted = threading.Event()
        self._in_background: concurrent.futures.Future[Any] | None = None
        self._watches_signals = False

    def watch_signals(self) -> None:
        """Call :meth:`interrupt` at each signal that ends a run. Chaos Toolkit replaces signal handlers, so this uses
        the wake-up file, which only the main thread can set."""
        if self._watches_signals or _is_background():
            return
        self._watches_signals = True
        if signal.getsignal(signal.SIGHUP) == signal.SIG_DFL:
            signal.signal(signal.SIGHUP, lambda signum, _: sys.exit(128 + signum))
        received, sent = os.pipe()
        os.set_blocking(sent, False)
        if (other := signal.set_wakeup_fd(sent)) != -1:  # an event loop of the caller needs it
            signal.set_wakeup_fd(other)

        def watch() -> None:
            while numbers := os.read(received, 64):
                if _SIGNALS.intersection(numbers):
                    self.interrupt()

        threading.Thread(target=watch, name="quarterdeck-signals", daemon=True).start()

    @contextmanager
    def acting(self, driver: ClusterDriver) -> Iterator[None]:
        """Lock the cluster for an action. A rollback waits until an interruption has undone the faults.

        Raises:
            ConfigError: another action or run is active.
        """
        if not self._busy.acquire(blocking=self._interrupted.is_set()):
            raise ConfigError("another action of this run is still active; only `qd chaos run` can overlap actions")
        try:
            if self._interrupted.is_set() and _is_background():
                raise concurrent.futures.CancelledError
            with only_one(driver.root / "chaos"):
                if driver.root not in self._clusters:
                    self._watchdogs.enter_context(watchdog(driver, self.name if is_toolkit() else ""))
                    self._clusters[driver.root] = driver
                yield
        finally:
            self._busy.release()

    def cancel_if_interrupted(self, action: concurrent.futures.Future[Any]) -> None:
        """Cancel an action at an interruption, if it runs in the background, where no signal raises an exception."""
        if _is_background():
            self._in_background = action
            if self._interrupted.is_set():
                action.cancel()

    def interrupt(self) -> None:
        """End the actions in the background, and undo the faults."""
        self._interrupted.set()
        if self._in_background is not None:
            self._in_background.cancel()
        self._undo()

    def _undo(self) -> None:
        with self._busy:
            for driver in self._clusters.values():
                if any(entry.by == self.name for entry in UndoList(driver.root / "chaos").entries):
                    # Another Ctrl-C must not reach the program, and a closed terminal must not end it.
                    done = subprocess.run(
                        expiry_command(driver, self.name), stdin=subprocess.DEVNULL, capture_output=True, text=True,
                        start_new_session=True, check=False,
                    )  # fmt: skip
                    logging.getLogger("chaostoolkit").warning("%s", done.stderr.strip())

    def end(self) -> None:
        """Undo the faults at the exit of Chaos Toolkit. The event loop must still run, so that an action in the
        background can end."""
        with self._watchdogs:
            if is_toolkit():
                self.interrupt()


RUN: Final = ToolkitRun()


def attach() -> None:
    """Watch the signals and the safeguards of Chaos Toolkit, if it is loaded. Call this at each opportunity: a program
    may load Chaos Toolkit after this package, and a safeguard may import this package in another thread."""
    if is_toolkit():
        RUN.watch_signals()
        make_safeguards_strict()
