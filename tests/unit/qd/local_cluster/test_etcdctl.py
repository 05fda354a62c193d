"""The settings that tell etcdctl the endpoints and the certificate of a local cluster's store."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from controlplane.base.errors import ConfigError
from controlplane.local.processes import ProcessError
from controlplane.qd.local_cluster import etcdctl
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import plan
from tests.unit.local.support import script


@pytest.mark.parametrize(("tls", "scheme"), [(False, "http"), (True, "https")])
def test_the_line_and_the_environment_name_every_replica_and_the_administrators_certificate(
    tmp_path: Path, tls: bool, scheme: str
) -> None:
    cluster = LocalCluster.create(tmp_path / "c", plan(replicas=3, nodes=0, port_base=20_000, tls=tls))
    endpoints = ",".join(f"{scheme}://{replica.client}" for replica in cluster.spec.replicas)
    line, environment = etcdctl.line(cluster), etcdctl.environment(cluster)
    assert line.startswith(f"ETCDCTL_API=3 etcdctl --endpoints {endpoints}")
    assert environment["ETCDCTL_ENDPOINTS"] == endpoints
    if tls:
        files = cluster.pki.admin
        assert line.endswith(f"--cacert {files.ca} --cert {files.cert} --key {files.key}")
        assert environment["ETCDCTL_KEY"] == str(files.key.absolute())
    else:
        assert "--cert" not in line
        assert "ETCDCTL_CERT" not in environment


def test_the_line_can_be_copied_from_a_folder_with_a_blank_in_its_name(tmp_path: Path) -> None:
    shape = plan(replicas=1, nodes=0, port_base=20_000, tls=True)
    cluster = LocalCluster.create(tmp_path / "my cluster; touch x", shape)
    assert shlex.split(etcdctl.line(cluster))[-1] == str(cluster.pki.admin.key)


def test_it_is_run_without_settings_of_its_own_and_a_failure_has_its_words(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script(
        tmp_path / "etcdctl", 'echo "api=$ETCDCTL_API user=$ETCDCTL_USER."; [ "$1" = good ] || { echo no >&2; exit 3; }'
    )
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    monkeypatch.setenv("ETCDCTL_USER", "somebody")
    assert etcdctl.run("good") == "api=3 user=.\n"
    with pytest.raises(ProcessError, match="etcdctl bad thing: no"):
        etcdctl.run("bad", "thing")


@pytest.mark.parametrize(
    ("version", "program"), [("3.4.23", "etcdctl"), ("3.5.21", "etcdctl"), ("3.6.0", "etcdutl"), ("3.10.1", "etcdutl")]
)
def test_the_version_of_etcd_chooses_the_program_for_snapshots(tmp_path, monkeypatch, version, program):
    script(tmp_path / "etcd", f"echo etcd Version: {version}; echo Go Version: go1.19.8")
    for name in ("etcdctl", "etcdutl"):
        script(tmp_path / name, f'echo {name} "$@"')
    monkeypatch.setenv("PATH", str(tmp_path))
    assert etcdctl.run_on_snapshot("status", Path("file")) == f"{program} snapshot status file\n"


def test_an_old_etcdctl_restores_nothing_for_a_new_etcd(tmp_path, monkeypatch):
    script(tmp_path / "etcd", "echo etcd Version: 3.7.4")
    script(tmp_path / "etcdctl", "true")
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ConfigError, match="'etcdutl', which is not on PATH"):
        etcdctl.run_on_snapshot("restore", Path("file"))
