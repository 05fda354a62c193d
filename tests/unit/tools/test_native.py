"""The sources that ``make native`` and ``make dist`` compile, before the compilation."""

from __future__ import annotations

import os
import runpy
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

NATIVE = runpy.run_path(str(Path(__file__).parents[3] / "tools" / "native.py"))


def test_the_copy_has_all_that_the_id_of_a_build_is_made_of(tmp_path: Path) -> None:
    """Regression: with NATIVE=on, every replica stopped at its start with FileNotFoundError: .venv/native/node."""
    NATIVE["copy_sources"](tmp_path)
    asked = subprocess.run(
        [sys.executable, "-P", "-c", "from controlplane.transport.ports import http; print(http.__file__)"],
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert asked.returncode == 0, asked.stderr
    assert asked.stdout.startswith(str(tmp_path))


def test_without_a_compiler_the_wheel_is_the_one_for_any_machine(tmp_path: Path) -> None:
    built = subprocess.run(
        [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", str(tmp_path)],
        cwd=Path(__file__).parents[3],
        env={**os.environ, "QD_NATIVE": "on", "CC": "no-such-compiler"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert built.returncode == 0, built.stderr
    assert "no compiled modules: no C compiler (no-such-compiler)" in built.stdout + built.stderr
    (wheel,) = tmp_path.glob("*.whl")
    assert wheel.name.endswith("-py3-none-any.whl")


def test_a_compiler_that_was_killed_while_it_came_is_fetched_anew(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`make down` kills the installation. Regression: pip kept the partly installed package, and each later attempt
    failed."""
    half = tmp_path / "native.tools" / "mypy"
    half.mkdir(parents=True)
    done: list[str] = []

    def fetch(argv: tuple[str, ...], **_: Any) -> None:
        assert not half.exists()
        done.append(argv[2])

    program = NATIVE["build_in_environment"].__globals__
    monkeypatch.setitem(program, "find_spec", lambda _: None)
    monkeypatch.setitem(program, "build", lambda target: done.append(target.name))
    monkeypatch.setattr(subprocess, "run", fetch)
    monkeypatch.setattr(sys, "path", sys.path[:])
    NATIVE["build_in_environment"](tmp_path / "native")
    assert done == ["pip", "native"]


@pytest.mark.parametrize(("target", "compiles"), [("cluster", True), ("down", False), ("status", False)])
def test_only_who_starts_replicas_waits_for_the_compiler(target: str, *, compiles: bool) -> None:
    """Regression: with NATIVE=on in the environment, `make down` compiled for minutes before it stopped anything."""
    environment = {key: value for key, value in os.environ.items() if not key.startswith("MAKE")}
    told = subprocess.run(
        ["make", "--dry-run", "NATIVE=on", target], cwd=Path(__file__).parents[3], env=environment,
        capture_output=True, text=True, check=True,
    )  # fmt: skip
    assert ("tools/native.py" in told.stdout) == compiles
