"""The pods on which the requests depend."""

from __future__ import annotations

import socket

import pytest

from chaos.app.control import connections_of, idle_workloads
from chaos.report.app import AppSummary
from controlplane.pb.k8s.core_v1_pb2 import Pod, Service
from tests.unit.chaos.causes.support import WEB, Run, rollout


@pytest.mark.parametrize(
    ("connection", "idle"),
    [
        (("pod-web", "service-db"), ["box"]),
        (("service-db", "node"), ["box"]),
        (("pod-db", "pod-web"), ["box"]),
        (("pod-db", "node"), ["box", "db"]),
        (("pod-db", "pod-db"), ["box", "db"]),
    ],
)
def test_a_database_is_needed_if_it_is_called_and_not_only_probed(connection: tuple[str, str], idle: list[str]) -> None:
    metadata = {name: {"name": name, "namespace": "a", "labels": {"app": name}} for name in ("web", "db", "box")}
    pods = [Pod(metadata=meta, status={"podIP": f"pod-{name}"}) for name, meta in metadata.items()]
    services = [
        Service(metadata=metadata[name], spec={"selector": {"app": name}, "clusterIP": f"service-{name}"})
        for name in ("web", "db")
    ]
    assert idle_workloads(pods, services, {"a/web"}, {connection}) == [f"a/pod/{name}" for name in idle]


def test_closed_connections_are_found_and_listeners_are_not() -> None:
    with socket.create_server(("127.77.1.2", 0)) as called, socket.create_server(("127.77.1.3", 0)):
        socket.create_connection(called.getsockname()).close()
        called.accept()[0].close()
        addresses = {address for pair in connections_of([]) for address in pair}
    assert addresses & {"127.77.1.2", "127.77.1.3"} == {"127.77.1.2"}


def test_a_fault_of_an_idle_pod_is_not_survived() -> None:
    box = "shop/deployment/box"
    run = Run().workload("web", "m1", "m2").workload("box", "m1", service=False)
    run.trial("kill", WEB, "web-0").trial("kill", box, "box-0").trial("drain", "m1").mark(0, "idle", workloads=[box])
    assert AppSummary(run.result()).verdict() == "the application survived 2 of 2 faults; 1 more hit idle pods"


def test_an_unexplained_failure_names_the_slow_client() -> None:
    assert "only for the slow client" in rollout().drop(12).result().trials[0].causes[0].evidence
