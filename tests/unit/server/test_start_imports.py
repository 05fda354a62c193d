"""The modules that a replica imports before it joins the cluster. When all replicas restart, each of them pays for
every import."""

from __future__ import annotations

import subprocess
import sys

import pytest

_WAITS = (
    "aiohttp",
    "controlplane.recovery.backups",
    "controlplane.base.pki",
    "controlplane.controllers",
    "controlplane.server.etcd_backend",
    "controlplane.scheduler",
    "controlplane.server.leader_tasks",
    "fsspec",
    "jinja2",
    "matplotlib",
    "rich",
    "zoneinfo",
)


def _imported_by(statement: str) -> frozenset[str]:
    asked = f"import sys; {statement}; print(*sys.modules, sep='\\n')"
    done = subprocess.run([sys.executable, "-c", asked], capture_output=True, text=True, check=True)
    return frozenset(done.stdout.split())


@pytest.mark.slow
def test_what_serves_no_write_is_not_imported_before_a_replica_takes_part() -> None:
    early = _imported_by("import controlplane.__main__, controlplane.server.app")
    assert "controlplane.server.app" in early
    assert not early.intersection(_WAITS)


@pytest.mark.slow
def test_what_is_imported_later_brings_what_the_loop_then_uses() -> None:
    loaded = _imported_by("from controlplane.server import leader_tasks")
    assert {"aiohttp", "controlplane.etcd.gateway", "controlplane.etcd.database"} <= loaded


@pytest.mark.slow
def test_the_manager_of_a_replica_loads_no_large_library_that_it_does_not_use() -> None:
    loaded = _imported_by("import controlplane.manager.__main__")
    assert "controlplane.manager.workers" in loaded
    assert not loaded.intersection(("aiohttp", "cryptography", "grpc"))
