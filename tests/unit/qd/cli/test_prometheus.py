"""``qd prometheus`` for a local cluster, which need not run."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml
from click.testing import CliRunner, Result

from controlplane.qd.cli.main import cli
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import plan


def prometheus(tmp_path: Path, *options: str, nodes: int = 1, **shape: Any) -> Result:
    LocalCluster.create(tmp_path / "cluster", plan(replicas=2, nodes=nodes, port_base=9000, **shape))
    return CliRunner().invoke(cli, ["--folder", str(tmp_path / "cluster"), "prometheus", *options])


def sources(result: Result) -> list[str]:
    return [one["url"] for one in yaml.safe_load(result.stdout)["scrape_configs"][0]["http_sd_configs"]]


def test_prometheus_asks_the_shared_address(tmp_path: Path) -> None:
    assert sources(prometheus(tmp_path, tls=True)) == ["https://127.0.0.1:9000/prometheus/replicas"]


def test_without_agents_prometheus_asks_each_replica(tmp_path: Path) -> None:
    assert sources(prometheus(tmp_path, nodes=0)) == [
        "http://127.0.0.1:9011/prometheus/replicas?others=r2",
        "http://127.0.0.1:9021/prometheus/replicas?others=r1",
    ]


@pytest.mark.needs("promtool", "prometheus")
def test_a_written_folder_can_be_moved_and_has_only_the_key_for_metrics(tmp_path: Path) -> None:
    assert prometheus(tmp_path, "--write", str(tmp_path / "written"), tls=True).exit_code == 0
    moved = (tmp_path / "written").rename(tmp_path / "moved")
    certificates = {"ca.crt", "prometheus.crt", "prometheus.key"}
    assert {path.name for path in moved.iterdir()} == {"prometheus.yml", "alerts.yml", "dashboard.json", *certificates}
    assert str(tmp_path) not in (moved / "prometheus.yml").read_text()
    subprocess.run(["promtool", "check", "config", moved / "prometheus.yml"], check=True, capture_output=True)


def test_run_says_how_to_install_prometheus(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    result = prometheus(tmp_path, "--run")
    assert result.exit_code == 2
    assert "apt install prometheus" in result.stderr


def test_write_replaces_a_changed_file_only_with_force(tmp_path: Path) -> None:
    rules = tmp_path / "written" / "alerts.yml"
    assert prometheus(tmp_path, "--write", str(rules.parent)).exit_code == 0
    again = ["--folder", str(tmp_path / "cluster"), "prometheus", "--write", str(rules.parent)]
    assert CliRunner().invoke(cli, again).exit_code == 0
    rules.write_text("# mine")
    refused = CliRunner().invoke(cli, again)
    assert (refused.exit_code, rules.read_text()) == (1, "# mine")
    assert "--force" in refused.stderr
    assert CliRunner().invoke(cli, [*again, "--force"]).exit_code == 0
    assert "QuarterdeckNoMajority" in rules.read_text()


def test_a_cluster_name_may_contain_any_character(tmp_path: Path) -> None:
    printed = yaml.safe_load(prometheus(tmp_path, "--cluster-name", 'a "b"\n#c: $1').stdout)
    assert {job["relabel_configs"][0]["replacement"] for job in printed["scrape_configs"]} == {'a "b"\n#c: $$1'}
