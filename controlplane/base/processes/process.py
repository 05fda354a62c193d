"""Common parts of all processes: logging, the version, health checks, and the detection of pauses.

Pauses of the event loop cause late heartbeats and slow requests. The garbage collector causes the longest pauses.
"""

from __future__ import annotations

import gc
import hashlib
import logging
import os
import re
import resource
import sys
import time
import traceback
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any, Final

from prometheus_client import Counter, Gauge, Histogram

from controlplane.base.clock import Clock, until_tick_s
from controlplane.base.event_loop.long_steps import LongSteps
from controlplane.base.files.log_files import rotate_own_log
from controlplane.base.formats.text import printable
from controlplane.base.host.system import is_linux

LEVELS = ("debug", "info", "warning", "error")


class _Formatter(logging.Formatter):
    # Log messages contain untrusted text, such as an agent's version or a client's name. Control characters are
    # escaped, so that this text cannot imitate a log line or control a terminal.

    converter = staticmethod(time.gmtime)

    def __init__(self) -> None:
        super().__init__("%(asctime)s.%(msecs)03dZ %(levelname).1s %(name)s %(message)s", "%Y-%m-%dT%H:%M:%S")

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - overrides a method of the library
        record.message = printable(record.message.rstrip("\n"))
        return super().formatMessage(record)

    def formatException(self, ei: Any) -> str:  # noqa: N802 - overrides a method of the library
        """Format a traceback. A line that looks like the start of a log record belongs to the error's text, and is
        indented."""
        return _LIKE_A_RECORD.sub(" ", printable(super().formatException(ei), keep="\n"))


_LIKE_A_RECORD = re.compile(r"^(?=\d{4}-)", re.MULTILINE)


def setup_logging(level: str = "info") -> None:
    """Log records of ``quarterdeck.*``, and warnings of libraries, to standard error. Each record is one line: the time
    in UTC, the level, the logger, and the message as key=value text.

    Args:
        level: one of :data:`LEVELS`, for this project's own loggers.
    """
    # The format needs neither the caller's frame nor its thread or process ("Optimization" in the Logging HOWTO).
    logging._srcfile = None
    logging.logThreads = logging.logProcesses = logging.logMultiprocessing = False
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(_Formatter())
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(logging.WARNING)
    logging.getLogger("quarterdeck").setLevel(level.upper())
    logging.getLogger("asyncio").addFilter(_is_no_late_write)
    logging.captureWarnings(capture=True)
    sys.unraisablehook = _report_unraisable
    rotate_own_log()


def _is_no_late_write(record: logging.LogRecord) -> bool:
    """Return False for a harmless report of uvloop. Its TLS layer may write once more to a connection that the peer has
    just reset. The connection's owner learns of the reset in the usual way."""
    if record.exc_info is None or not record.getMessage().startswith("Fatal error on SSL protocol"):
        return True
    error = record.exc_info[1]
    return not (
        isinstance(error, RuntimeError) and str(error).startswith("unable to perform operation on <TCPTransport")
    )


def _report_unraisable(failure: sys.UnraisableHookArgs) -> None:
    """Print an error of a finalizer, except a harmless one of asyncio. If a connection arrives while its server closes,
    the finalizer closes the connection, and then fails to tell the server."""
    frames = [frame.f_code.co_qualname for frame, _ in traceback.walk_tb(failure.exc_traceback)]
    if frames != ["_SelectorTransport.__del__", "Server._detach", "Server._wakeup"]:
        sys.__unraisablehook__(failure)


#: The limit of open files that containerd 1 gives to containers. Some programs close every possible descriptor when
#: they start, which takes minutes with the hard limit of some systems.
_OPEN_FILES_MAX: Final = 1_048_576
#: macOS reports no hard limit, but some of its releases refuse more than this number (OPEN_MAX).
_OPEN_FILES_MAX_MACOS: Final = 10_240


def raise_open_files_limit() -> None:
    """Raise the soft limit of open files towards the hard limit, as Go programs do. A login shell's limit of 1,024 is
    too low for a server. Child processes, and therefore containers, inherit the new limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    most = _OPEN_FILES_MAX if is_linux() else _OPEN_FILES_MAX_MACOS
    wanted = most if hard == resource.RLIM_INFINITY else min(hard, most)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except (OSError, ValueError) as error:  # for example, the hard limit is above fs.nr_open
            log = logging.getLogger("quarterdeck")
            log.warning("event=open_files_limit_not_raised limit=%d error=%r", soft, str(error))


_PACKAGES = ("controlplane", "node")
#: Suffixes of generated files that are beside the sources.
_MADE = (".pyc", ".so")


@cache
def version() -> str:
    """Return the package's version and an id of the code: ``0.5.0+3f2a…``, or ``0.5.0-dev.20261226110256+3f2a…``
    between releases. The result is a semantic version, because clients of Kubernetes parse the version of a node.

    An editable install keeps its version until it is installed again, but the id changes with the code. A checkout and
    a wheel that was built from it have the same id. The id is computed from git's object ids, so the id of a commit's
    build can be found with::

        git rev-parse COMMIT:controlplane COMMIT:node | sha1sum | cut -c1-10

    The result is computed at the first call. This takes 30 ms, which would delay the start of every process.
    """
    from importlib import metadata, util

    # Find each package separately, because `make native` puts only controlplane in a folder of its own.
    specs = [spec for package in _PACKAGES if (spec := util.find_spec(package)) is not None]
    ids = "".join(f"{tree_id(Path(folder))}\n" for spec in specs for folder in spec.submodule_search_locations or ())
    try:
        release = metadata.version("quarterdeck").partition("+")[0].replace(".dev", "-dev.")
    except metadata.PackageNotFoundError:  # runs from a checkout that is not installed
        release = "0.0.0"
    return f"{release}+{hashlib.sha1(ids.encode(), usedforsecurity=False).hexdigest()[:10]}"


def compiled() -> bool:
    """Return whether this process runs the compiled version of the modules that can be compiled
    (``tools/native.py``).
    """
    from controlplane.base.formats import encoding  # one of the compiled modules; not every process needs it

    return not str(encoding.__file__).endswith(".py")


def tree_id(folder: Path) -> str:
    """Return the id of git's tree object for a folder."""
    entries = []
    with os.scandir(folder) as found:
        for entry in found:
            if entry.is_dir():
                if entry.name != "__pycache__" and (its_id := tree_id(Path(entry.path))) != _EMPTY:
                    # Git sorts folders as if their names ended with a slash, and stores no empty ones.
                    name = os.fsencode(entry.name)
                    entries.append((name + b"/", b"40000 " + name, its_id))
            elif not entry.name.endswith(_MADE):
                mode = b"100755 " if entry.stat().st_mode & 0o100 else b"100644 "
                name = os.fsencode(entry.name)
                with open(entry, "rb", buffering=0) as file:
                    entries.append((name, mode + name, _object_id(b"blob", file.readall())))
    return _object_id(b"tree", b"".join(said + b"\0" + bytes.fromhex(its_id) for _, said, its_id in sorted(entries)))


def _object_id(kind: bytes, data: bytes) -> str:
    return hashlib.sha1(b"%s %d\0" % (kind, len(data)) + data, usedforsecurity=False).hexdigest()


_EMPTY = _object_id(b"tree", b"")

#: A health check. It returns a description of the problem, or None if there is none. It may also return an awaitable.
Check = Callable[[], "str | Awaitable[str | None] | None"]


class CheckOutcomes:
    """Metrics of the results of health checks: ``PREFIX_healthcheck`` and ``PREFIX_healthchecks_total``."""

    def __init__(self, prefix: str) -> None:
        self._last = Gauge(
            f"{prefix}_healthcheck", "1 if the last run of the check succeeded, by endpoint.", ["name", "type"]
        )
        self._all = Counter(
            f"{prefix}_healthchecks_total", "Number of runs of a check, by result.", ["name", "type", "status"]
        )

    def count(self, name: str, endpoint: str, *, well: bool) -> None:
        """Count the result of a check of an endpoint, such as ``readyz``."""
        self._last.labels(name, endpoint).set(well)
        self._all.labels(name, endpoint, "success" if well else "error").inc()


KUBERNETES = CheckOutcomes("kubernetes")


_BUCKETS: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5)
#: Time between two samples of the lag. Every longer stall is detected.
_PERIOD_S: Final = 0.05
#: The same for a process that used less than ``_IDLE_SHARE`` of a core, where each wake-up counts.
_IDLE_PERIOD_S: Final = 0.25
_IDLE_SHARE: Final = 0.1

LOOP_LAG_SECONDS: Final = Histogram(
    "quarterdeck_loop_lag_seconds", "Delay of timers of the event loop. All other work was delayed by the same time.",
    buckets=_BUCKETS,
)  # fmt: skip
LOOP_LAG_LONGEST_SECONDS: Final = Gauge(
    "quarterdeck_loop_lag_longest_seconds", "Longest delay of a timer of the event loop since the replica started."
)
LOOP_STARVED_SECONDS: Final = Counter(
    "quarterdeck_loop_starved_seconds_total", "Delay of the event loop's timers while the process did not run."
)
GC_PAUSE_SECONDS: Final = Histogram(
    "quarterdeck_gc_pause_seconds", "Pauses of the garbage collector, by generation.", ["generation"], buckets=_BUCKETS
)


async def watch_loop(clock: Clock, spent_s: Callable[[], float] = time.process_time) -> None:
    """Measure the event loop's lag and its long steps, until cancelled. ``spent_s`` returns the processor time that
    this process has used so far."""
    longest_s, period_s = 0.0, _PERIOD_S
    with LongSteps(clock) as steps:
        while True:
            due_s, before_s = clock.monotonic() + period_s, spent_s()
            steps.expect(due_s)
            await clock.sleep(period_s)
            lag_s = max(0.0, clock.monotonic() - due_s)
            used_s = spent_s() - before_s
            if lag_s > used_s:
                LOOP_STARVED_SECONDS.inc(lag_s - used_s)
            is_idle = lag_s < _PERIOD_S and used_s < _IDLE_SHARE * period_s
            period_s = until_tick_s(clock, _IDLE_PERIOD_S) if is_idle else _PERIOD_S
            LOOP_LAG_SECONDS.observe(lag_s)
            if lag_s > longest_s:
                longest_s = lag_s
                LOOP_LAG_LONGEST_SECONDS.set(longest_s)


class GcPauses:
    """Measures the garbage collector's pauses between :meth:`start` and :meth:`stop`."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._begun_s = 0.0
        self._by_generation = [GC_PAUSE_SECONDS.labels(str(generation)) for generation in range(3)]

    def start(self) -> None:
        gc.callbacks.append(self._on_phase)

    def stop(self) -> None:
        if self._on_phase in gc.callbacks:  # a replica may stop before it has started
            gc.callbacks.remove(self._on_phase)

    def _on_phase(self, phase: str, info: dict[str, int]) -> None:
        if phase == "start":
            self._begun_s = self._clock.monotonic()
        else:
            self._by_generation[info["generation"]].observe(self._clock.monotonic() - self._begun_s)


#: The garbage collector's thresholds: new objects that start a young collection, young collections that start a middle
#: one, and middle collections that start a full one. With these values, a full collection examines about 20,000 new
#: objects and takes 5 to 10 ms.
_THRESHOLDS: Final = (2_000, 3, 1)
#: If a collection takes longer than this, later ones skip the objects that it examined.
_PAUSE_S_MAX: Final = 0.005
_LOOK_AGAIN_S: Final = 3_600.0
#: A collection of this many objects takes less than half of an election timeout.
_BRIEF_OBJECTS_MAX: Final = 400_000
#: If a collection begins with this many new objects, they were created while the collector was disabled. They are
#: frozen without being examined.
_UNSEEN_MIN: Final = 100_000


@contextmanager
def uncollected() -> Iterator[None]:
    """Disable the garbage collector during work that creates no reference cycles, such as applying log entries. A
    delete of many keys creates so many objects that the collector would take as long as the delete itself."""
    enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            gc.enable()


class GcTuning:
    """Keeps the garbage collector from examining a growing state again and again. Use one per process, between
    :meth:`start` and :meth:`stop`.

    A replica's memory consists mostly of versions of keys: many small objects that live long and never belong to a
    reference cycle. By default, the collector examines all of them whenever their number has grown by a quarter. This
    takes 50 ms with 100,000 keys and half a second with a million keys, and blocks everything else.

    So after a collection that took too long, the surviving objects are frozen. Later collections examine only
    newer objects. The disadvantage is that a cycle that was frozen alive is not found after it becomes garbage. For
    example, a client connection with a long watch leaves about 10 KB. So once an hour a collection examines all
    objects, except on a large leader. Objects without cycles are freed at once, as always.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._begun_s = 0.0
        self._before: tuple[int, int, int] | None = None

    def start(self) -> None:
        """Make collections rare from now on, and call :meth:`keep`."""
        self._before = gc.get_threshold()
        gc.set_threshold(*_THRESHOLDS)
        self.keep()
        gc.callbacks.append(self._on_phase)

    def keep(self) -> None:
        """Freeze all current objects, which live as long as the process. Only the collections of :meth:`run` examine
        them again. This method starts no collection, because it would examine everything that was imported and loaded,
        and delay the start of the replica."""
        gc.freeze()

    async def run(self, busy: Callable[[], bool]) -> None:
        """Examine all objects regularly, until cancelled. If ``busy`` returns True, a long pause would do harm now,
        and a process with very many objects skips the collection."""
        while True:
            await self._clock.sleep(_LOOK_AGAIN_S)
            if busy() and gc.get_freeze_count() > _BRIEF_OBJECTS_MAX:
                continue
            gc.unfreeze()
            gc.collect()
            gc.freeze()

    def stop(self) -> None:
        """Restore the collector's previous settings, and unfreeze all objects."""
        if self._before is None:
            return
        gc.callbacks.remove(self._on_phase)
        gc.set_threshold(*self._before)
        self._before = None
        gc.unfreeze()

    def _on_phase(self, phase: str, info: dict[str, int]) -> None:
        if phase == "start" and gc.get_count()[0] > _UNSEEN_MIN:
            gc.freeze()
        # Every generation counts, because Python 3.14.0 to 3.14.4 never report an automatic collection as a full one.
        if phase == "start":
            self._begun_s = self._clock.monotonic()
        elif self._clock.monotonic() - self._begun_s > _PAUSE_S_MAX:
            gc.freeze()
