"""Other users of the machine cannot use the cluster of a test. The clients here are sockets of this process."""

from __future__ import annotations

import os
import socket
from contextlib import contextmanager, suppress
from unittest.mock import Mock

import psutil
import pytest

from controlplane.network.own_user import is_from_own_user
from controlplane.testing.cluster import cluster
from tests.unit.testing.clusters_support import ask
from tests.waiting import wait_until

NOBODY = 65_534
HTTP2 = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a socket to another user")


def client_of(user: int) -> socket.socket:
    made = socket.socket()
    made.settimeout(30)
    os.fchown(made.fileno(), user, -1)
    return made


@contextmanager
def accepted_from(client: socket.socket):
    with client, socket.create_server(("127.0.0.1", 0)) as server:
        client.connect(server.getsockname())
        with server.accept()[0] as connection:
            yield connection


def is_served(address: tuple[str, int], user: int) -> bool:
    with client_of(user) as client, suppress(ConnectionError):
        client.connect(address)
        client.sendall(HTTP2)
        return client.recv(1) != b""
    return False


@pytest.mark.parametrize("system", ["Linux", "Linux without netlink", "macOS"])
def test_a_client_counts_only_while_this_user_holds_its_socket(monkeypatch, system):
    """The kernel reports root as the user of a closed socket, whose request may still be unread."""
    if system != "Linux":
        monkeypatch.delattr(socket, "AF_NETLINK")
    if system == "macOS":
        monkeypatch.setattr(psutil, "net_connections", Mock(side_effect=psutil.AccessDenied))
        monkeypatch.setattr(psutil, "process_iter", lambda: [psutil.Process()])
    client = socket.socket()
    with accepted_from(client) as connection:
        assert is_from_own_user(connection)
        client.close()
        assert not is_from_own_user(connection)


@as_root
@pytest.mark.slow
def test_every_way_to_the_api_and_the_agent_refuses_another_user():
    with cluster(nodes="real") as real:
        service = ask(real, "/api/v1/namespaces/default/services/kubernetes")["spec"]
        (replica,) = wait_until(lambda: ask(real, "/api/v1/namespaces/default/endpoints/kubernetes").get("subsets"))
        node = ask(real, "/api/v1/nodes/node-1")["status"]
        host, _, port = real.endpoint.partition(":")
        ways = [
            (host, int(port)),
            (replica["addresses"][0]["ip"], replica["ports"][0]["port"]),
            (service["clusterIP"], service["ports"][0]["port"]),
            (node["addresses"][0]["address"], node["daemonEndpoints"]["kubeletEndpoint"]["Port"]),
        ]
        wait_until(lambda: all(is_served(way, os.geteuid()) for way in ways))
        assert [way for way in ways if is_served(way, NOBODY)] == []
