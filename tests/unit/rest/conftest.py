"""Fixtures for the tests of the API over HTTP."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from tests.unit.rest.server_support import Site


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    async with Site() as site:
        yield site
