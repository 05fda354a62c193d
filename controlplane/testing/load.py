"""Imports the modules of a cluster without side effects on the test's process."""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import util
from types import ModuleType

from prometheus_client import REGISTRY

from controlplane.base.processes.packages import NODE_PACKAGE, is_node_hidden
from controlplane.testing.metrics import METRICS

__all__ = ["load"]


def load() -> ModuleType:
    """Import and return ``controlplane.testing.cluster``."""
    # Every metric registers in the process's registry, and this cannot be configured. So replace the registry's method
    # during the import.
    vars(REGISTRY)["register"] = METRICS.register
    # Pytest rewrites the assertions of every module that a plugin imports. For all of our modules this would take
    # seconds.
    rewriters = [finder for finder in sys.meta_path if type(finder).__module__ == "_pytest.assertion.rewrite"]
    for rewriter in rewriters:
        sys.meta_path.remove(rewriter)
    # Importing modules creates no garbage, and searching for it would take an eighth of the time.
    collects = gc.isenabled()
    gc.disable()
    try:
        with _our_node_package():
            from controlplane.manager import workers  # noqa: F401 - replicas import these modules later
            from controlplane.replica import leader_tasks  # noqa: F401 - see the previous line
            from controlplane.testing import cluster
    finally:
        sys.meta_path[:0] = rewriters
        del vars(REGISTRY)["register"]
        if collects:
            gc.enable()
    return cluster


@contextmanager
def _our_node_package() -> Iterator[None]:
    """Make the name ``node`` mean the agent's package inside this block. If the user's project has a module of that
    name, the name means the user's module again afterwards."""
    if not is_node_hidden() or "controlplane.testing.cluster" in sys.modules:
        yield
        return
    theirs = _forget_node()
    try:
        spec = util.spec_from_file_location("node", NODE_PACKAGE / "__init__.py")
        assert spec is not None
        assert spec.loader is not None
        sys.modules["node"] = package = util.module_from_spec(spec)
        spec.loader.exec_module(package)
        yield
    finally:
        _forget_node()
        sys.modules.update(theirs)


def _forget_node() -> dict[str, ModuleType]:
    return {name: sys.modules.pop(name) for name in list(sys.modules) if name.partition(".")[0] == "node"}
