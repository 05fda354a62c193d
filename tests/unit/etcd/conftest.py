"""Fixtures for the tests of the etcd API."""

from __future__ import annotations

import pytest

from tests.unit.etcd.fakes import Replica


@pytest.fixture
async def replica() -> Replica:
    return Replica()
