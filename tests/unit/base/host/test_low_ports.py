"""Tests of the ports at which a host serves the low ports of pods and Services."""

from __future__ import annotations

import pytest

from controlplane.base.host import low_ports
from node.runtime import network_helper


@pytest.mark.parametrize(
    ("first_allowed", "ip", "port", "moved"),
    [
        (1024, "127.130.1.2", 80, 61_080),
        (1024, "127.32.0.1", 1023, 62_023),
        (1024, "127.130.1.2", 1024, 1024),
        (1024, "127.0.0.1", 80, 80),
        (1024, "192.0.2.7", 80, 80),
        (80, "127.130.1.2", 80, 80),
        (80, "127.130.1.2", 53, 61_053),
        (0, "127.130.1.2", 80, 80),
    ],
)
def test_agents_and_pod_networks_move_only_the_ports_of_the_cluster_that_they_may_not_open(
    monkeypatch: pytest.MonkeyPatch, first_allowed: int, ip: str, port: int, moved: int
) -> None:
    monkeypatch.setattr(low_ports, "first_allowed", lambda: first_allowed)
    monkeypatch.setattr(network_helper, "_FIRST_ALLOWED", first_allowed)
    monkeypatch.setattr(network_helper, "_OFFSET", low_ports.OFFSET)
    assert low_ports.on_host(ip, port) == network_helper._on_host(ip, port) == (ip, moved)
