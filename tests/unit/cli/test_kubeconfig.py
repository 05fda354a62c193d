"""``qd`` uses a Quarterdeck kubeconfig if nothing else names a cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from controlplane.cli.common import CliSettings
from controlplane.local.cluster import LocalCluster
from controlplane.local.kubeconfig import kubeconfig_of
from controlplane.local.pki import Pki
from tests.unit.cli.commands import qd

SERVERS = {name: {"server": f"https://127.0.0.1:{port}"} for port, name in enumerate(("quarterdeck", "m1", "m2"), 1)}


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setenv("KUBECONFIG", "missing::first:kube/config")
    files = Pki.create(tmp_path / "kube").admin
    return yaml.safe_load(kubeconfig_of("admin", files, SERVERS, current="quarterdeck", embed=True))


def settings_with(config: Any) -> CliSettings:
    Path("kube/config").write_text(yaml.safe_dump(config))
    return CliSettings()


def test_the_replicas_replace_the_shared_address_and_the_key_is_in_no_file(config: Any) -> None:
    settings = settings_with(config)
    assert settings.resolve_endpoints() == ["127.0.0.1:2", "127.0.0.1:3"]
    assert settings.credentials().identity.name == "admin"
    assert not settings.tls_files().key.resolve().exists()
    assert settings.has_cluster()


def test_the_first_file_chooses_the_context_and_paths_are_relative_to_their_file(config: Any) -> None:
    Path("first").write_text("current-context: m2\n")
    config["contexts"][2]["context"]["namespace"] = "shop"
    config["users"][0]["user"] = {"client-certificate": "admin.crt", "client-key": "admin.key"}
    settings = settings_with(config)
    assert (settings.resolve_endpoints()[0], settings.default_namespace()) == ("127.0.0.1:3", "shop")
    assert CliSettings(namespace="other").default_namespace() == "other"


def test_a_cluster_with_another_authority_is_no_replica(config: Any) -> None:
    config["clusters"][2]["cluster"]["certificate-authority-data"] = "b3RoZXI="
    assert settings_with(config).resolve_endpoints() == ["127.0.0.1:2"]


def test_a_local_cluster_wins_also_over_the_namespace(config: Any, cluster: LocalCluster) -> None:
    config["contexts"][0]["context"]["namespace"] = "shop"
    settings = settings_with(config)
    assert (settings.resolve_endpoints(), settings.default_namespace()) == (cluster.spec.endpoints, "default")


@pytest.mark.parametrize(
    ("kind", "fields", "message"),
    [
        ("user", {"client-certificate-data": None, "token": "hunter22"}, "supports no tokens"),
        ("user", {"client-key-data": "hunter22!"}, "must be base64"),
        ("user", {"client-key-data": "hunter22"}, "does not match its key"),
        ("user", {"client-key-data": None, "client-key": "hunter22"}, "cannot read this file"),
        ("user", {"as": "hunter22"}, "is not supported"),
        ("cluster", {"server": "https://a:hunter22@127.0.0.1:1"}, "must be https://HOST:PORT"),
        ("cluster", {"certificate-authority-data": None}, "not a Quarterdeck cluster"),
        ("context", {"user": "hunter22"}, "no user has this name"),
    ],
)
def test_an_unusable_kubeconfig_is_refused_without_its_values(
    config: Any, kind: str, fields: Any, message: str
) -> None:
    config[f"{kind}s"][0][kind] |= fields
    assert not settings_with(config).has_cluster()
    done = qd("get", "pods")
    assert (done.exit_code, message in done.stderr, "hunter" in done.output) == (2, True, False), done.output
