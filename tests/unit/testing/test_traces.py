"""A test process keeps no state of finished clusters. A plugin that is not used costs no time."""

from __future__ import annotations

import subprocess
import sys

import pytest

_STATE = """
import gc, logging, os, signal, sys, threading, urllib.request
from prometheus_client import REGISTRY, generate_latest

def state():
    descriptors = [f"/proc/self/fd/{n}" for n in os.listdir("/proc/self/fd")]
    return {
        "threads": threading.enumerate(),
        "files": sorted(os.readlink(one) for one in descriptors if os.path.lexists(one)),
        "signals": [signal.getsignal(one) for one in signal.valid_signals()],
        "collector": (gc.get_threshold(), gc.callbacks[:], gc.get_freeze_count()),
        "logging": (logging.getLogger().handlers[:], logging.getLogger().level, logging.getLogger("quarterdeck").level),
        "metrics": generate_latest(REGISTRY).count(b"# HELP"),
        "finders": sys.meta_path[:],
        "hooks": (sys.excepthook, threading.excepthook, sys.unraisablehook),
    }

import controlplane  # its import adds the finder of moved modules, for good
before = state()
import quarterdeck
with quarterdeck.cluster() as cluster:
    shown = urllib.request.urlopen(f"{cluster.url}/metrics").read()
    assert b"apiserver_resource_objects" in shown and b"quarterdeck_" in shown
    folder = cluster.kubeconfig.parent
assert not folder.exists()
after = state()
for name in before:
    assert before[name] == after[name], (name, before[name], after[name])
"""


@pytest.mark.slow
def test_nothing_is_left_of_a_cluster() -> None:
    subprocess.run([sys.executable, "-W", "error", "-c", _STATE], check=True, timeout=60)


def test_the_plugin_imports_nothing_until_it_is_used() -> None:
    code = "import pytest, sys; old = set(sys.modules); import quarterdeck.pytest_plugin; print(set(sys.modules) - old)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert eval(done.stdout) == {"quarterdeck", "quarterdeck.pytest_plugin"}
