"""The modules that a replica imports before it joins the cluster. When all replicas restart, each of them pays for
every import."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from controlplane.base.errors import StorageError
from controlplane.replica import app
from controlplane.replica.config import ReplicaConfig, parse_initial_cluster
from node.runtime import mount_helper
from tests.ports import free_port

_WAITS = (
    "aiohttp",
    "controlplane.recovery.backups",
    "controlplane.base.security.pki",
    "controlplane.replica.etcd_backend",
    "controlplane.scheduler",
    "controlplane.replica.leader_tasks",
    "fsspec",
    "jinja2",
    "jwt",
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
    early = _imported_by("import controlplane.__main__, controlplane.replica.app")
    assert "controlplane.replica.app" in early
    assert not early.intersection(_WAITS)
    of_controllers = {name.rpartition(".")[2] for name in early if name.startswith("controlplane.controllers.")}
    assert of_controllers == {"autoscaler_settings", "controller_choice"}


@pytest.mark.slow
def test_what_is_imported_later_brings_what_the_loop_then_uses() -> None:
    loaded = _imported_by("from controlplane.replica import leader_tasks")
    assert {"aiohttp", "controlplane.etcd.gateway", "controlplane.etcd.database", "jwt"} <= loaded


async def test_the_later_imports_do_not_wait_for_the_recovery(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    addresses = "@".join(f"127.0.0.1:{free_port()}" for _ in range(3))
    replica = app.App(ReplicaConfig("r1", tmp_path, parse_initial_cluster(f"r1={addresses}")))
    loop, imported = asyncio.get_running_loop(), asyncio.Event()

    async def recover() -> None:
        await asyncio.wait_for(imported.wait(), 60)
        raise StorageError("imported before the end of the recovery")

    monkeypatch.setattr(app, "_import_leader_tasks", lambda: loop.call_soon_threadsafe(imported.set))
    monkeypatch.setattr(replica.backend, "start", recover)
    with pytest.raises(StorageError, match="imported"):
        await replica.start()
    await replica.stop()


@pytest.mark.slow
def test_the_manager_of_a_replica_loads_no_large_library_that_it_does_not_use() -> None:
    loaded = _imported_by("import controlplane.manager.__main__")
    assert "controlplane.manager.workers" in loaded
    assert not loaded.intersection(("aiohttp", "cryptography", "grpc", "controlplane.api.cel"))


@pytest.mark.slow
def test_qd_get_loads_neither_raft_nor_the_api_server() -> None:
    loaded = _imported_by("import controlplane.qd.cli.get, controlplane.qd.cli.global_check")
    assert not loaded.intersection(("controlplane.raft", "controlplane.api"))


def test_the_container_helper_does_not_load_the_control_plane() -> None:
    command = [sys.executable, "-ISX", "importtime", mount_helper.__file__]  # it fails after its imports
    words = subprocess.run(command, capture_output=True, text=True, check=False).stderr.split()
    loaded = set(words[: words.index("node.runtime.helper.main")])  # the traceback imports more
    assert not loaded.intersection(("controlplane", "typing", "re"))
