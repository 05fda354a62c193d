"""Helpers that ``test_custom_kinds`` shares with other test files."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.rand import SeededRand
from controlplane.client.inprocess import InProcessClient
from controlplane.client.shared import SharedInformers
from controlplane.replica.custom_kinds import CustomKinds
from tests.unit.rest.server_support import Site

DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
SHIPS = "/apis/sea.example.com/v1/namespaces/default/ships"
SHIP = {"apiVersion": "sea.example.com/v1", "kind": "Ship", "metadata": {"name": "ahoy"}, "spec": {"crew": 3}}


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    async with Site() as site:
        clock, rand = SystemClock(), SeededRand("custom")
        client = InProcessClient(site.cluster.api, clock=clock, rand=rand)
        informers = SharedInformers(client, clock=clock, rand=rand)
        site.api.refresh = CustomKinds(site.cluster.api.served_kinds, client, informers).refresh
        yield site
