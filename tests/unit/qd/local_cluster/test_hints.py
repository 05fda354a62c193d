"""Messages suggest the command that the user typed: make targets for users of make, and qd commands for others."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from controlplane.qd.local_cluster import hints


def test_to_who_typed_qd_options_are_named() -> None:
    assert hints.start() == "qd local up"
    assert hints.start(port_base=8400, tls=False) == "qd local up --port-base 8400 --no-tls"
    assert hints.remove() == "qd local down --destroy"


def test_to_who_typed_make_its_variables_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(hints.MADE, "1")
    assert hints.start() == "make cluster"
    assert hints.start(port_base=8400, tls=False) == "make cluster PORT_BASE=8400 TLS=off"
    assert hints.remove() == "make clean"


def test_the_program_is_named_as_the_shell_finds_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program = tmp_path / "venv" / "bin" / "qd"
    program.parent.mkdir(parents=True)
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", [str(program)])
    monkeypatch.setenv("PATH", "")
    assert hints.program() == "venv/bin/qd"
    monkeypatch.setenv("PATH", str(program.parent))
    assert hints.program() == "qd"
