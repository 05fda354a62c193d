"""Rules for all tests.

``make test`` runs the quick tests, and ``make test-all`` the slow ones. A test is slow if it is marked so, if its
file takes too long (see ``durations.py``), or if it is not in one of the folders ``unit``, ``tidy`` and ``sim``. The
marker ``quick`` overrules the duration and the folder. CI runs all tests except those with the marker
``long``, which belong to the blocking set or to the rotation (see ``tools/release_steps.py``).

No test in the three quick folders may depend on the machine's speed. Only the tests with the marker ``promise`` check
real time limits, so ``make test-promises`` runs them alone.

``@pytest.mark.needs("etcdctl", "etcd-client")`` skips the test where the program is missing, and says which Debian
package has it. ``@pytest.mark.hosts`` is the same for tests that need network namespaces. In CI (the
environment variable ``CI`` is set) nothing is skipped: a missing program is a failure.

``make test`` and ``make test-all`` use two workers. Each starts with half of the tests of whole clusters, one after the
other, which mostly wait. Then both take the rest, file by file, beginning with the longest files.
"""

from __future__ import annotations

import gc
import logging
import os
import shutil
import signal
import threading
from collections import Counter
from collections.abc import Generator, Iterator
from functools import cache
from pathlib import Path

import hypothesis
import pytest
from hypothesis.internal.conjecture import providers

from controlplane.base.event_loop import gaps
from controlplane.base.files.directories import unmount_below
from controlplane.qd.local_cluster.faults.hosts import missing
from tests.durations import ROOT, Tiers, file_of

pytest_plugins = ["tests.log_check"]

#: Folders with programs that are not in an ordinary user's PATH.
_MORE_PATHS = ("/usr/local/sbin", "/usr/sbin", "/sbin")

_TIERS = Tiers(ROOT)
_QUICK_ONLY = "not slow and not long"
#: Files of this duration start early, so that no worker runs one alone at the end. The others keep their random order.
_LONG_FILE_S = 20

#: About half of the tests that start whole clusters. Those with the same ports are in the same half.
_FIRST_HALF = {
    "test_bench.py",
    "test_chaos.py",
    "test_demo.py",
    "test_grpc_examples.py",
    "test_machine_upgrade.py",
    "test_machines.py",
    "test_rolling_upgrade.py",
}

#: The run time of an example only shows how busy the machine is, so there is no deadline.
hypothesis.settings.register_profile(
    "any-speed", deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("any-speed")

# Hypothesis derives some examples from the constants of all imported modules. Reading them takes seconds. Besides,
# every run in CI must try the same examples, and with the tests in another order it would try others.
vars(providers)["_get_local_constants"] = providers.Constants

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # If a shell runs the tests in the background, they ignore Ctrl-C, and so do all programs that they start.
    signal.signal(signal.SIGINT, signal.default_int_handler)

# With Python's default of 700, the garbage collector takes a tenth of the time of the unit tests.
gc.set_threshold(20_000)

#: Clusters run the sources under test, even if `make native` has left a compiled copy here.
os.environ["QD_NATIVE"] = "off"
os.environ.pop("KUBECONFIG", None)  # or a test that expects no cluster would reach the developer's
#: Agents contact only registries that a test has set up.
os.environ["QD_REGISTRIES"] = str(Path(__file__).with_name("registries.yaml"))


def find_program(name: str) -> str | None:
    """The full path of a program, or None."""
    return shutil.which(name) or shutil.which(name, path=os.pathsep.join(_MORE_PATHS))


def pytest_runtest_setup(item: pytest.Item) -> None:
    # A cluster that is still running would affect the metrics, logs and garbage collection of all later tests.
    assert "quarterdeck" not in {thread.name for thread in threading.enumerate()}, "a test left its cluster running"
    for marker in item.iter_markers("needs"):
        program, package = marker.args
        if find_program(program) is None:
            not_run(f"the program {program!r} is not installed (package: {package})")
    if item.get_closest_marker("hosts") is not None and (why := missing()) is not None:
        not_run(why)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol() -> Generator[None, object, object]:
    # A command line that a test runs in this process configures the loggers, which would change the log records of
    # later tests.
    root, ours = logging.getLogger(), logging.getLogger("quarterdeck")
    handlers, levels = root.handlers[:], (root.level, ours.level)
    try:
        return (yield)
    finally:
        root.handlers[:] = handlers
        for logger, level in zip((root, ours), levels, strict=True):
            logger.setLevel(level)  # this also clears every logger's cache of enabled levels
        logging.captureWarnings(capture=False)


@pytest.fixture(scope="session", autouse=True)
def _unmount_temporary_files(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Remove the mounts that killed agents leave. Later runs of pytest would fail when they delete the folder."""
    yield
    unmount_below(tmp_path_factory.getbasetemp())


def pytest_configure(config: pytest.Config) -> None:
    """Modules that mypyc has compiled pass on a cancellation with a deprecated call, which must not become an error."""
    if gaps.__file__.endswith(".so"):
        config.addinivalue_line("filterwarnings", r"ignore:the \(type, exc, tb\) signature of throw:DeprecationWarning")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keep ``make test`` from importing the files that have no quick test, which takes seconds."""
    if config.option.markexpr != _QUICK_ONLY or not collection_path.match("test_*.py"):
        return None
    is_slow = not _TIERS.is_quick(collection_path.relative_to(config.rootpath).as_posix())
    return True if is_slow and "mark.quick" not in collection_path.read_text() else None


def pytest_collection_finish() -> None:
    gc.freeze()  # modules and tests stay until the end, and each full collection would examine them for half a second


@pytest.hookimpl(tryfirst=True)  # this runs before pytest selects tests by their markers
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    seconds = Counter({file: duration.seconds for file, duration in _TIERS.record.items()})
    items.sort(key=lambda item: 0 if _times_clusters(item) else -(seconds[file_of(item.nodeid)] // _LONG_FILE_S))
    # The tests of applications share a cluster, so no other test may run between them.
    items.sort(key=lambda item: (not _times_clusters(item), "apps" in item.path.parts))
    for item in items:
        _check_markers(item)
        if not _TIERS.is_quick(item.nodeid) and item.get_closest_marker("quick") is None:
            item.add_marker(pytest.mark.slow)
        item.add_marker(pytest.mark.xdist_group(_group(item)))


def _check_markers(item: pytest.Item) -> None:
    """Refuse a test that no set would run. The release check and ``make test`` find files by their names and text."""
    for name in ("long", "quick"):
        if item.get_closest_marker(name) and not _is_found_by(item.path, name):
            raise pytest.UsageError(f"no set runs {item.nodeid}: write pytest.mark.{name} in a file named test_*.py")


@cache
def _is_found_by(path: Path, marker: str) -> bool:
    return path.match("test_*.py") and f"pytest.mark.{marker}" in path.read_text()


def _group(item: pytest.Item) -> str:
    """Name the tests that one worker runs one after the other."""
    if not _times_clusters(item):
        return str(item.path)
    return "first half" if _FIRST_HALF.intersection(item.path.parts) else "second half"


def _times_clusters(item: pytest.Item) -> bool:
    return not {"apps", "e2e", "year"}.isdisjoint(item.path.parts) or item.path.name == "test_rolling_upgrade.py"


def not_run(why: str) -> None:
    """Skip this test for the given reason. In CI, and with QD_SKIP_NO_TEST, the test fails instead."""
    reason = f"NOT RUN: {why}"
    if os.environ.get("CI") or os.environ.get("QD_SKIP_NO_TEST"):
        pytest.fail(f"{reason}; this run skips no test", pytrace=False)
    pytest.skip(reason)
