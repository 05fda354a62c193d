"""A real Prometheus with the configuration of ``qd prometheus`` follows a cluster through faults."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest

from tests.e2e.machines import machines_on
from tests.e2e.prometheus import (
    Prometheus,
    dashboard_queries,
    get,
    ingress_address,
    printed_configuration,
    running_prometheus,
    start_application,
)
from tests.e2e.support import PATIENCE_S, QD, Qd, wait_until

pytestmark = pytest.mark.needs("prometheus", "prometheus")

PORT_BASE = 26_500
REPLICAS = ("r1", "r2", "r3")


@pytest.fixture
def qd(tmp_path: Path) -> Iterator[Qd]:
    made = Qd(tmp_path)
    try:
        yield made
    finally:
        made.clean_up()
    assert made.processes() == []


@pytest.mark.timeout(300)
@pytest.mark.needs("restic", "restic")
@pytest.mark.long
def test_every_query_of_the_dashboard_has_data_and_targets_follow_the_cluster(qd: Qd) -> None:
    qd.ok("local", "up", "--nodes", "1", "--port-base", str(PORT_BASE))
    with running_prometheus(printed_configuration(qd)) as prometheus:
        start_application(qd)
        qd.ok("local", "add-node")
        qd.ok("local", "add-node")
        get(ingress_address(qd), "/")
        prometheus.wait_for_targets("kubelet", "node-1 up", "node-2 up", "node-3 up")

        leader = qd.kill_leader()
        qd.ok("local", "kill", "node-2")
        qd.ok("local", "remove-node", "node-3")
        prometheus.wait_for_targets(
            "kube-apiserver", *(f"{one} {'down' if one == leader else 'up'}" for one in REPLICAS)
        )
        for job in ("kubelet", "cadvisor", "kubelet-resource"):
            prometheus.wait_for_targets(job, "node-1 up", "node-2 down")

        wait_until(lambda: bool(prometheus.query('ALERTS{kind="Node", name="node-2"}')), PATIENCE_S)
        assert prometheus.query('ALERTS{cause="link_down"} or ALERTS{alertname="QuarterdeckLinkDown"}') == []

        empty = dashboard_queries()

        def all_have_data() -> bool:
            get(ingress_address(qd), "/")
            empty[:] = [query for query in empty if not prometheus.query(query)]
            return not empty

        try:
            wait_until(all_have_data, PATIENCE_S)
        finally:
            assert empty == []
        assert len(prometheus.query("kube_horizontalpodautoscaler_spec_max_replicas == 2")) == 1


@pytest.mark.long
def test_a_prometheus_that_starts_while_the_majority_is_lost_finds_all_targets(qd: Qd) -> None:
    qd.ok("local", "up", "--nodes", "2", "--port-base", str(PORT_BASE))
    for name in ("r1", "r2", "r3", "node-2"):
        qd.ok("local", "kill", name)
    qd.ok("local", "start", "r3")
    with running_prometheus(printed_configuration(qd)) as prometheus:
        prometheus.wait_for_targets("kube-apiserver", "r1 down", "r2 down", "r3 up")
        prometheus.wait_for_targets("kubelet", "node-1 up", "node-2 down")
        wait_until(lambda: bool(prometheus.query('ALERTS{alertname="QuarterdeckNoMajority"}')), PATIENCE_S)


@pytest.mark.long
def test_a_prometheus_that_starts_in_a_total_outage_alerts_until_a_replica_is_back(qd: Qd) -> None:
    qd.ok("local", "up", "--replicas", "1", "--nodes", "1", "--port-base", str(PORT_BASE))
    qd.ok("local", "kill", "r1")
    with running_prometheus(printed_configuration(qd)) as prometheus:
        wait_until(lambda: bool(prometheus.query('ALERTS{alertname="QuarterdeckNoReplicaFound"}')), PATIENCE_S)
        assert prometheus.targets("kube-apiserver") == []
        qd.ok("local", "start", "r1")
        wait_until(lambda: not prometheus.query('ALERTS{severity="critical"}'), PATIENCE_S)


@pytest.mark.long
def test_without_an_api_address_a_dead_source_disappears_when_its_replica_is_removed(qd: Qd) -> None:
    qd.ok("local", "up", "--nodes", "1", "--port-base", str(PORT_BASE))
    with running_prometheus(printed_configuration(qd, "-e", f"127.0.0.1:{PORT_BASE + 10}")) as prometheus:
        prometheus.wait_for_targets("kube-apiserver", "r1 up", "r2 up", "r3 up")
        qd.ok("local", "kill", "r1")
        prometheus.wait_for_targets("kube-apiserver", "r1 down", "r2 up", "r3 up")
        qd.ok("member", "remove", "r1")
        prometheus.wait_for_targets("kube-apiserver", "r2 up", "r3 up")
        prometheus.wait_for_targets("kubelet", "node-1 up")


@pytest.mark.long
@pytest.mark.hosts
@pytest.mark.timeout(600)
def test_with_an_api_address_discovery_outlives_the_first_machine_and_the_majority(tmp_path: Path) -> None:
    config = tmp_path / "monitoring" / "prometheus.yml"
    with machines_on(tmp_path, ("m1", "m2", "m3"), network=318) as machines:
        machines.found("m1")
        machines.qd("m1", "address", "api", machines.hosts.free_address(100))
        machines.qd("m1", "prometheus", "--write", "monitoring")
        with running_prometheus(config) as prometheus:
            for name in ("m2", "m3"):
                machines.join(name, "m1")
            machines.link_down("m1")
            machines.die("m1")
            for job in ("kube-apiserver", "cadvisor"):
                prometheus.wait_for_targets(job, "m1 down", "m2 up", "m3 up")
            machines.qd("m2", "member", "remove", "m1")
            machines.qd("m2", "delete", "node", "m1")
            for job in ("kube-apiserver", "cadvisor"):
                prometheus.wait_for_targets(job, "m2 up", "m3 up")
        machines.link_down("m2")
        machines.die("m2")
        with running_prometheus(config) as prometheus:
            prometheus.wait_for_targets("kube-apiserver", "m2 down", "m3 up")


@pytest.mark.long
@pytest.mark.needs("etcd", "etcd-server")
@pytest.mark.parametrize("options", [("--no-tls", "--replicas", "1"), ("--store", "etcd")], ids=["plain", "etcd"])
def test_run_prints_a_graph_with_data_and_ends_with_the_cluster(qd: Qd, options: tuple[str, ...]) -> None:
    qd.ok("local", "up", "--nodes", "1", "--port-base", str(PORT_BASE), *options)
    argv = [QD, "prometheus", "--run"]
    with subprocess.Popen(argv, env=qd.environment, stdout=subprocess.PIPE, text=True) as command:
        try:
            assert command.stdout is not None
            url = urlsplit(command.stdout.readline().strip())
            assert url.netloc == f"127.0.0.1:{PORT_BASE + 99}"
            graphs = [value for name, (value,) in parse_qs(url.query).items() if re.fullmatch(r"g\d\.expr", name)]
            assert len(graphs) == 3
            wait_until(lambda: all(map(Prometheus(url.netloc).query, graphs)), PATIENCE_S)
            qd.ok("local", "down")
            assert command.wait(PATIENCE_S) == 0
        finally:
            command.terminate()
