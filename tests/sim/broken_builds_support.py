"""Helpers that ``test_broken_builds`` shares with other test files."""

from __future__ import annotations

from typing import Any

from tests.sim.node import SimNode


def syncs_do_nothing(node: SimNode) -> None:
    node.disk.loses_syncs = True


def every_request_is_new(node: SimNode) -> None:
    dedup: Any = node.machine.store._dedup
    dedup.reply = lambda request_id: None
