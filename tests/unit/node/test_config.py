"""Settings of the agent: errors name the wrong setting."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from controlplane.base.errors import ConfigError
from node.config import AgentConfig, TaintConfig, parse_capacity, parse_labels, parse_taint


def config(tmp_path: Path, **changed: Any) -> AgentConfig:
    fields: dict[str, Any] = {"name": "node-1", "endpoints": ("127.0.0.1:1",), "state_dir": tmp_path / "n"}
    return AgentConfig(**{**fields, **changed})


def test_a_good_one_passes(tmp_path: Path) -> None:
    config(tmp_path).validate()


@pytest.mark.parametrize(
    ("changed", "named"),
    [
        ({"name": "Node_1"}, "--name 'Node_1'"),
        ({"provider_id": "hcloud://"}, "--provider-id 'hcloud://': want the whole id"),
        ({"provider_id": "aws:// i-1"}, "--provider-id"),
        ({"endpoints": ()}, "--endpoints"),
        ({"endpoints": ("nowhere",)}, "nowhere"),
        ({"listen": "127.0.0.1:99999"}, "99999"),
        ({"listen": "127.0.0.1:5", "metrics_listen": "127.0.0.1:5"}, "two addresses"),
        ({"state_dir": Path("/no/such/place")}, "/no/such/place.*parent"),
        ({"state_dir": Path("/dev/null")}, "is a file"),
        ({"log_bytes_max": 10}, "--log-max-bytes 10"),
        ({"log_files_max": 0}, "--log-max-files 0"),
        ({"shutdown_grace_s": -1.0}, "--shutdown-grace -1"),
        ({"log_level": "loud"}, "loud"),
        ({"runtime": "docker"}, "--runtime 'docker': want one of process, cri"),
        ({"runtime": "cri", "cri_socket": "/run/containerd.sock"}, "--cri-socket .*want unix:///PATH"),
        ({"runtime": "cri", "pod_routes": True}, "--pod-routes is for --runtime process"),
        ({"dns_address": "node"}, "--dns-address 'node'"),
        ({"proxy_mode": "iptables"}, "--proxy-mode 'iptables': want userspace or nftables"),
    ],
)
def test_what_is_wrong_is_named(tmp_path: Path, changed: dict[str, Any], named: str) -> None:
    with pytest.raises(ConfigError, match=named):
        config(tmp_path, **changed).validate()


def test_labels_capacity_and_taints_are_read() -> None:
    assert parse_labels(("zone=a", "example.com/x=")) == {"zone": "a", "example.com/x": ""}
    assert parse_capacity("cpu=4,memory=8Gi,pods=110") == {"cpu": "4", "memory": "8Gi", "pods": "110"}
    assert parse_taint("gpu=yes:NoSchedule") == TaintConfig("gpu", "yes", "NoSchedule")
    assert parse_taint("gpu:NoExecute") == TaintConfig("gpu", "", "NoExecute")


@pytest.mark.parametrize("text", ["cpu", "cores=4", "cpu=many", "cpu=0", "pods=1.5"])
def test_a_wrong_capacity_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="--capacity"):
        parse_capacity(text)


@pytest.mark.parametrize("text", ["gpu", "gpu=yes", "gpu:Never", ":NoSchedule"])
def test_a_wrong_taint_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="--taint"):
        parse_taint(text)


def test_taints_that_the_api_would_refuse_as_duplicates_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="same key and effect"):
        config(tmp_path, taints=(parse_taint("a=1:NoSchedule"), parse_taint("a=2:NoSchedule"))).validate()


@pytest.mark.parametrize("text", ["zone", "=x", "a=b c"])
def test_a_wrong_label_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="--label"):
        parse_labels((text,))


@pytest.mark.parametrize(
    ("fields", "logs", "listen"),
    [
        ({"listen": "10.0.0.1:7413"}, Path("/var/log/pods"), "10.0.0.1:10250"),
        ({"listen": "[fd00::1]:7413"}, Path("/var/log/pods"), "[fd00::1]:10250"),
        ({"listen": "10.0.0.1:7413", "pod_logs": Path("/dev/null"), "kubelet_port": 0}, None, ""),
        ({}, None, ""),
        ({"runtime": "cri"}, Path("/var/log/pods"), ""),
        ({"pod_logs": Path("/logs"), "kubelet_port": 9}, Path("/logs"), "127.0.0.1:9"),
    ],
)
def test_agents_on_loopback_take_the_kubelets_port_and_folder_only_if_asked(tmp_path, fields, logs, listen) -> None:
    made = AgentConfig("n1", ("127.0.0.1:1",), tmp_path, **fields)
    assert (made.collected_logs, made.kubelet_listen) == (logs, listen)


def test_logs_are_not_where_a_kubelet_of_the_machine_deletes_them(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("controlplane.base.agent_state.kubelet_files._SETTINGS", (str(tmp_path),))
    made = AgentConfig("n1", ("127.0.0.1:1",), tmp_path, listen="10.0.0.1:7413")
    assert made.collected_logs == Path("/var/log/quarterdeck/pods")


@pytest.mark.parametrize("seconds", [1.9, 3601, float("nan")])
def test_the_time_until_a_reset_is_limited(tmp_path: Path, seconds: float) -> None:
    with pytest.raises(ConfigError, match="--reset-connections-after"):
        AgentConfig("n1", ("127.0.0.1:1",), tmp_path, reset_after_s=seconds).validate()
