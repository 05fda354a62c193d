"""Helpers that ``test_sessions`` shares with other test files."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from tests.unit.api.session_rig import Rig, running


@pytest.fixture
async def rig() -> AsyncIterator[Rig]:
    async with running() as rig:
        yield rig
