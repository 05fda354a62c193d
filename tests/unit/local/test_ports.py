"""Finding free ports."""

from __future__ import annotations

import socket

import pytest

from controlplane.base.errors import ConfigError
from controlplane.local.ports import free_port, is_free, reserving


def test_a_port_is_free_unless_a_program_listens_on_it() -> None:
    with socket.create_server(("127.0.0.1", free_port())) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        assert not is_free(address)
    assert is_free(address)
    assert is_free(f"127.0.0.1:{free_port()}")


def test_a_free_port_is_reserved_for_a_server() -> None:
    port = free_port()
    with socket.socket() as other, pytest.raises(OSError, match="in use"):
        other.bind(("127.0.0.1", port))
    socket.create_server(("127.0.0.1", port)).close()


def test_a_port_is_free_on_an_address_that_the_machine_gets_later() -> None:
    assert is_free(f"192.0.2.7:{free_port()}")


def test_two_clusters_cannot_start_on_one_port_base_at_once() -> None:
    base = free_port()
    with reserving(base), pytest.raises(ConfigError, match=f"127.0.0.1:{base}.*Another cluster"), reserving(base):
        pass
    with reserving(base):
        pass
