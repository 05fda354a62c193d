"""The leader determines which replicas serve Kubernetes' API."""

from __future__ import annotations

import socket
from types import SimpleNamespace

import pytest

from controlplane.controllers.network.api_service import ApiReplica
from controlplane.replica.api_replicas import ApiReplicas, service_ports
from controlplane.store.store import Store
from tests.fakes.raft import FakeRaft


async def test_who_is_dead_too_old_or_about_to_stop_does_not_serve() -> None:
    r1 = FakeRaft(Store(), client_endpoint="10.0.0.1:7410")
    r2 = FakeRaft(Store(), name="r2", join=r1, client_endpoint="localhost:7420")
    r3 = FakeRaft(Store(), name="r3", join=r1, client_endpoint="10.0.0.3:7430")
    # this replica is too old to know the request
    FakeRaft(Store(), name="r4", join=r1, client_endpoint="10.0.0.4:7440")
    stopping = False
    replicas = ApiReplicas(r1, lambda: False)
    ApiReplicas(r2, lambda: stopping)
    ApiReplicas(r3, lambda: False)
    r3.reachable = False
    assert await replicas.find() == [
        ApiReplica(7410, "10.0.0.1", True),
        ApiReplica(7420, "127.0.0.1", True),
        ApiReplica(7430, "10.0.0.3", False),
        ApiReplica(7440, "10.0.0.4", False),
    ]
    assert {"r3", "10.0.0.3", "r4", "localhost"} <= replicas.hosts()
    r3.reachable = stopping = True
    assert [replica.serves for replica in await replicas.find()] == [True, False, True, False]


async def test_a_learner_is_listed_only_if_it_answers_as_a_non_voting_replica() -> None:
    members = [SimpleNamespace(name=f"r{n}", client_endpoint=f"10.0.0.{n}:7410", learner=n > 1) for n in (1, 2, 3)]
    answers = {}

    def group(name):
        return SimpleNamespace(
            status=lambda: SimpleNamespace(members=members),
            serve=lambda _channel, answer: answers.update({name: answer}),
            call=lambda to, _channel, payload, **_: answers[to](name, payload),
        )

    replicas = ApiReplicas(group("r1"), lambda: False)
    ApiReplicas(group("r2"), lambda: False)
    ApiReplicas(group("r3"), lambda: False, non_voting=True)
    assert [replica.ip for replica in await replicas.find()] == ["10.0.0.1", "10.0.0.3"]


async def test_a_replica_whose_name_leads_nowhere_is_left_out() -> None:
    r1 = FakeRaft(Store(), client_endpoint="[::1]:7410")
    assert await ApiReplicas(r1, lambda: False).find() == []


@pytest.mark.parametrize(("refused", "ports"), [(True, (6443,)), (False, (443, 6443))])
def test_the_port_is_one_that_this_process_may_listen_on(
    monkeypatch: pytest.MonkeyPatch, refused: bool, ports: tuple[int, ...]
) -> None:
    def bind(_socket: socket.socket, _address: object) -> None:
        if refused:
            raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(socket.socket, "bind", bind)
    assert service_ports() == ports
