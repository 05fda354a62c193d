"""The first machine chooses the settings of a new cluster, and existing clusters keep theirs."""

from __future__ import annotations

import json
from dataclasses import replace
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any

import pytest

from controlplane.base.errors import ConfigError
from controlplane.qd.machine.cluster_settings import ClusterSettings
from controlplane.qd.machine.founding import choose_settings
from controlplane.qd.machine.requirements import HostFacts
from controlplane.qd.machine.running import agent_argv, replica_argv
from controlplane.qd.machine.settings import MachineSettings
from controlplane.transport.tls import TlsFiles

ROOT = HostFacts(root=True)
FILES = TlsFiles(Path("ca"), Path("crt"), Path("key"))


def chosen(host: HostFacts = ROOT, **options: Any) -> MachineSettings:
    return choose_settings({"name": "m1", "address": "192.0.2.1", "cluster_cidr": "240.42.0.0/16", **options}, host)


def test_root_gets_nftables_a_service_range_and_tokens() -> None:
    machine = chosen()
    assert "--proxy-mode nftables" in " ".join(agent_argv(machine, Path("/d"), FILES))
    assert "--service-cidr 10.43.0.0/16 --accept-tokens" in " ".join(replica_argv(machine, Path("/d"), FILES))


def test_the_service_range_avoids_the_machines_networks() -> None:
    host = HostFacts(root=True, networks=[IPv4Network("10.43.7.0/24")])
    assert chosen(host).service_cidr == "172.30.0.0/16"
    with pytest.raises(ConfigError, match=r"overlaps this machine's network 10\.43\.7\.0/24"):
        chosen(host, service_cidr="10.43.0.0/16")


@pytest.mark.parametrize(
    ("host", "options"),
    [
        (HostFacts(root=True, no_nftables="nft is missing"), {}),
        (ROOT, {"cluster_cidr": "127.128.0.0/16"}),
        (ROOT, {"service_cidr": "127.96.0.0/16"}),
        (ROOT, {"proxy_mode": "userspace"}),
        (ROOT, {"node_args": ("--proxy-mode", "userspace")}),
    ],
)
def test_without_nftables_services_stay_on_loopback(host: HostFacts, options: dict[str, Any]) -> None:
    machine = chosen(host, **options)
    assert (machine.cluster.proxy_mode, machine.service_cidr) == ("userspace", "127.96.0.0/16")
    assert machine.cluster.accept_tokens


@pytest.mark.parametrize("stored", [{}, {"private_metrics": False, "strict_pods": True}])
def test_retired_settings_of_a_backup_change_nothing_and_stay_on_for_0_9_0(stored: dict[str, bool]) -> None:
    machine = chosen(**stored)
    assert machine == chosen()
    assert machine.cluster.encode().items() >= {"private_metrics": True, "strict_pods": True}.items()


def test_a_range_in_the_replicas_flags_becomes_the_clusters() -> None:
    assert chosen(replica_args=("--service-cidr=10.96.0.0/16",)).service_cidr == "10.96.0.0/16"


def test_nftables_is_refused_where_it_does_not_work() -> None:
    with pytest.raises(ConfigError, match="but nft is missing"):
        chosen(HostFacts(root=True, no_nftables="nft is missing"), proxy_mode="nftables")


def test_the_settings_are_saved(tmp_path: Path) -> None:
    machine = chosen()
    machine.save(tmp_path)
    assert MachineSettings.load(tmp_path) == machine
    assert "cluster" not in json.loads((tmp_path / "machine.json").read_text()), "older releases refuse unknown keys"
    assert machine.changed({"proxy_mode": "nftables"}) == machine


def test_an_existing_machine_can_be_given_other_settings() -> None:
    machine = MachineSettings("m1", "192.0.2.1").changed({"proxy_mode": "nftables", "accept_tokens": True})
    assert machine.cluster == ClusterSettings("nftables", accept_tokens=True)
    joined = replace(machine, cluster_flags=("--no-scheduler", "--accept-tokens"))
    assert "--accept-tokens" not in replica_argv(joined.changed({"accept_tokens": False}), Path("/d"), FILES)


def test_a_machine_of_an_older_release_keeps_its_flags(tmp_path: Path) -> None:
    (tmp_path / "machine.json").write_text('{"version": 1, "name": "m1", "address": "192.0.2.1"}')
    machine = MachineSettings.load(tmp_path)
    assert machine is not None
    assert machine.cluster.agent_flags() == machine.cluster.replica_flags() == []


@pytest.mark.parametrize("raw", [{"newer": True}, {"proxy_mode": "ipvs"}, {"accept_tokens": "yes"}])
def test_a_setting_of_a_newer_release_is_refused(raw: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match="this release does not know"):
        ClusterSettings.decode(raw)


@pytest.mark.parametrize(("own", "pods"), [("192.0.2.0/24", "10.42.0.0/16"), ("10.0.0.0/8", "172.29.0.0/16")])
def test_pods_get_a_private_range_that_the_machine_does_not_use(monkeypatch, own, pods) -> None:
    """Regression: a NetworkPolicy for "everything except private ranges" allowed all pods."""
    monkeypatch.setattr("controlplane.qd.machine.routes.may_configure_network", lambda: True)
    host = HostFacts(root=True, networks=[IPv4Network(own)])
    assert choose_settings({"name": "m1", "address": "192.0.2.1"}, host).cluster_cidr == pods
