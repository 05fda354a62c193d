"""Helpers that ``test_cli`` shares with other test files."""

from __future__ import annotations

from pathlib import Path

from click.testing import CliRunner, Result

from chaos.history import Header, History, Recorder
from controlplane.base.clock import ManualClock
from controlplane.qd.cli.main import cli


def qd(folder: Path, *argv: str) -> Result:
    return CliRunner().invoke(cli, ["--folder", str(folder / ".quarterdeck"), "chaos", *argv])


def write(path: Path, history: History) -> Path:
    """Write the history to a file."""
    header = Header("test", history.header.prefix, history.header.started_at, ["e1"])
    clock = ManualClock()
    with Recorder(path, header, clock) as recorder:
        for listing in history.listings:
            recorder.listing(listing)
        for op in history.ops:
            recorder.op(op)
        for event in history.events:
            recorder.event(event)
        for mark in history.marks:
            clock.advance(mark.at_ns / 1e9 - clock.monotonic())
            recorder.mark(mark.act, mark.n, mark.name, **mark.detail)
    return path
