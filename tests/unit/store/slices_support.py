"""Makes the store's slices tiny, so that a few keys reach the code for very many."""

from __future__ import annotations

import pytest


def shrink_slices(monkeypatch: pytest.MonkeyPatch, *, items: int = 1, large_events: int = 2) -> None:
    """Pause after ``items`` keys, and treat a revision with more than ``large_events`` events as large."""
    monkeypatch.setattr("controlplane.base.event_loop.cooperative._STEP_ITEMS", items)
    monkeypatch.setattr("controlplane.raft.engine._APPLY_S", 0.0)
    monkeypatch.setattr("controlplane.store.watch._PIECE_BYTES", 20)
    monkeypatch.setattr("controlplane.store.applied_log._PIECE_BYTES", 16)
    for module in ("store.keyspace", "store.watch", "external_etcd.mirror"):
        monkeypatch.setattr(f"controlplane.{module}.LARGE_EVENTS", large_events)
