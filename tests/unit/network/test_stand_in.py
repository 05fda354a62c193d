"""The process that serves Services between two agents. A shell script takes the place of its Python."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from controlplane.network import stand_in
from controlplane.network.stand_in import ProxyStandIn
from tests.e2e.support import wait_until

pytestmark = pytest.mark.slow

SERVES = 'trap "echo ended >> $0.log; exit" TERM; echo event=listening >&2; while :; do sleep 0.02; done'


@pytest.fixture
def program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    monkeypatch.setattr(stand_in, "_START_S", 60.0)
    monkeypatch.setattr(stand_in, "_FRESH_S", 600.0)
    yield tmp_path / "python"
    ProxyStandIn(tmp_path).stop()


def start(program: Path, script: str) -> None:
    program.write_text(f'#!/bin/sh\necho "$* $QD_EDGE_NODE $QD_EDGE_ADDRESS" >> $0.log\n{script}\n')
    program.chmod(0o755)
    ProxyStandIn(program.parent).start(["192.0.2.1:7410"], None, "m2", "192.0.2.2")


def test_one_stand_in_serves_until_the_next_agent_ends_it(program: Path, caplog: pytest.LogCaptureFixture) -> None:
    start(program, SERVES)
    ProxyStandIn(program.parent).start(["192.0.2.1:7410"], None, "m2", "192.0.2.2")  # the agent asks, after its machine
    said = program.with_suffix(".log")
    assert said.read_text() == "-m node.edge --endpoints 192.0.2.1:7410 m2 192.0.2.2\n"
    assert "stand_in" not in caplog.text
    ProxyStandIn(program.parent).stop()
    wait_until(lambda: said.read_text().endswith("ended\n"), 60)


def test_a_stand_in_that_fails_does_not_hold_up_the_agent(program: Path, caplog: pytest.LogCaptureFixture) -> None:
    start(program, "exit 1")
    assert "event=stand_in_not_serving" in caplog.text


def test_the_number_of_an_ended_stand_in_gets_no_signal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "stand-in.pid").write_text("1234\n")
    monkeypatch.setattr("os.kill", lambda *_: pytest.fail("another process may have that number now"))
    ProxyStandIn(tmp_path).stop()
