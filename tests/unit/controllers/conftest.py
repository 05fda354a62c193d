"""The two clients with which controllers reach the real API."""

from __future__ import annotations

import pytest

from controlplane.client.inprocess import InProcessClient
from tests.fakes.socket_pair import socket_client
from tests.unit.controllers import real_api_support


@pytest.fixture(params=["in-process", pytest.param("socket", marks=pytest.mark.slow)])
def each_client(request, monkeypatch):
    """First the client of controllers that run inside a replica (tests, notebooks), and then that of a manager
    process."""
    makes = {"in-process": InProcessClient, "socket": socket_client}
    monkeypatch.setattr(real_api_support, "make_client", makes[request.param])
    return request.param


@pytest.fixture
def managers_client(monkeypatch):
    """Only the client of a manager process, with which clusters run their controllers."""
    monkeypatch.setattr(real_api_support, "make_client", socket_client)
