"""The end of the operator's own address of the API."""

from __future__ import annotations

import asyncio
import gc
import socket
import sys
from unittest.mock import MagicMock

import pytest
from yarl import URL

from controlplane.testing.operators.relay import OperatorRelay


@pytest.mark.parametrize("turns", range(4))
async def test_a_connection_that_arrives_just_before_the_stop_prints_no_traceback(
    monkeypatch: pytest.MonkeyPatch, turns: int
) -> None:
    """Regression: ``qd operator test`` printed a TypeError from the destructor of asyncio's transport."""
    ignored: list[sys.UnraisableHookArgs] = []
    gc.collect()
    monkeypatch.setattr(sys, "unraisablehook", ignored.append)
    relay = OperatorRelay(MagicMock(), lambda: 0.0)
    await relay.start()
    with socket.create_connection(("127.0.0.1", URL(relay.url).port)):
        for _ in range(turns):
            await asyncio.sleep(0)
        await relay.stop()
    gc.collect()
    assert [one.exc_value for one in ignored] == []
