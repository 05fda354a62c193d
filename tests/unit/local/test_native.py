"""A cluster runs the compiled copy of the packages only if that copy was built from the same sources."""

from __future__ import annotations

import os
from collections.abc import Callable
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import pytest

from controlplane.local import native
from controlplane.local.environment import environment
from controlplane.local.procfs import stat_of
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import plan
from tests.unit.local.support import script
from tests.waiting import wait_until

FILES = {"controlplane/store/store.py": "a = 1", "controlplane/api/kinds.zip": "zip", "node/__main__.py": "b = 1"}


def lay_out(folder: Path) -> Path:
    for name, text in FILES.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
        # the times are equal, as after unpacking an archive, so only the contents differ
        os.utime(folder / name, (1, 1))
    return folder


@pytest.fixture
def sources(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    found = lay_out(tmp_path / "checkout")
    monkeypatch.setattr(native, "_SOURCES", found)
    return found


@pytest.fixture
def copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    made = lay_out(tmp_path / "native")
    (made / f"controlplane/store/store{EXTENSION_SUFFIXES[0]}").write_text("compiled")
    monkeypatch.setattr(native, "COPY", made)
    monkeypatch.delenv("QD_NATIVE")
    monkeypatch.delenv("PYTHONPATH", raising=False)
    return made


def test_processes_run_a_copy_of_these_sources(sources: Path, copy: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (sources / "controlplane" / "__pycache__").mkdir()
    (sources / "controlplane" / "__pycache__" / "x.pyc").write_text("made of a source")
    assert environment()["PYTHONPATH"] == str(copy)
    monkeypatch.setenv("PYTHONPATH", "/what/was/said")
    assert environment()["PYTHONPATH"] == f"/what/was/said{os.pathsep}{copy}"


def edited(sources: Path, copy: Path) -> None:
    (sources / "controlplane/store/store.py").write_text("a = 2")
    os.utime(sources / "controlplane/store/store.py", (1, 1))


def added(sources: Path, copy: Path) -> None:
    (sources / "node/more.py").write_text("")


def removed(sources: Path, copy: Path) -> None:
    (sources / "controlplane/api/kinds.zip").unlink()


def of_another_python(sources: Path, copy: Path) -> None:
    (module,) = copy.rglob("*.so")
    module.rename(module.with_name("store.cpython-39-x86_64-linux-gnu.so"))


@pytest.mark.parametrize("change", [edited, added, removed, of_another_python])
def test_a_copy_of_other_sources_is_left_out(sources: Path, copy: Path, change: Callable[[Path, Path], None]) -> None:
    change(sources, copy)
    assert "PYTHONPATH" not in environment()


def test_a_source_that_is_edited_after_the_first_look_counts(sources: Path, copy: Path) -> None:
    assert "PYTHONPATH" in environment()
    (sources / "controlplane/store/store.py").write_text("a = 2")
    assert "PYTHONPATH" not in environment()


def test_whoever_says_so_runs_the_sources(sources: Path, copy: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QD_NATIVE", "off")
    assert "PYTHONPATH" not in environment()


def test_a_cluster_that_goes_down_takes_the_compiler_with_it(tmp_path: Path) -> None:
    """After `make down`, nobody expects a busy processor."""
    cluster = LocalCluster.create(tmp_path / ".quarterdeck", plan(replicas=1, nodes=0, port_base=23_500))
    compiler = script(tmp_path / "compiler", "sleep 60 & echo $!; wait")
    processes = cluster.processes
    pid = processes.start(native.COMPILER, [compiler], env=os.environ, cwd=tmp_path)
    wait_until(lambda: processes.log_tail(native.COMPILER).strip().isdigit())
    started = int(processes.log_tail(native.COMPILER))
    assert cluster.running() == []
    cluster.down()
    assert processes.pid(native.COMPILER) is None
    wait_until(lambda: not any(map(runs, (pid, started))))


def runs(pid: int) -> bool:
    stat = stat_of(pid)
    return stat is not None and stat.alive
