"""Fixtures for the tests of the API."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from tests.unit.api.session_rig import Rig, running
from tests.unit.api.support import Cluster
from tests.unit.rest.server_support import Site


@pytest.fixture
async def cluster() -> Cluster:
    return await Cluster().start()


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    async with Site() as site:
        yield site


@pytest.fixture
async def rig() -> AsyncIterator[Rig]:
    async with running() as rig:
        yield rig
