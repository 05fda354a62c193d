"""``qd`` uses a Quarterdeck kubeconfig if nothing else names a cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import click
import pytest
import yaml

from controlplane.local.pki import Pki
from controlplane.qd.cli_common.common import CliSettings
from controlplane.qd.cli_common.options import may_proceed
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.kubeconfig import kubeconfig_of
from controlplane.qd.procedures.partial_restore.undoable import print_undo
from tests.unit.qd.cli.commands import qd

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


def test_qd_ignores_a_context_with_another_authority(config: Any) -> None:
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


def test_certs_binds_a_role_only_in_the_cluster_of_its_authority(config: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    settings_with(config)
    Pki.create(Path("other"))
    monkeypatch.setattr("controlplane.qd.cli.certs.bind_role", bind := AsyncMock())
    for pki, code in (("other", 2), ("kube", 0)):
        assert qd("certs", "--pki", pki, "issue", "user", "ann", "--role", "view").exit_code == code
    bind.assert_awaited_once()


def test_questions_dry_runs_and_undo_name_the_context_in_use(
    config: Any, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(click, "confirm", lambda question, **_: click.echo(question))
    with click.Context(click.Command("qd"), obj=settings_with(config)) as context:
        may_proceed("delete a local file", dry_run=True, yes=False)
        context.obj.resolve_endpoints()
        for dry_run in (True, False):
            may_proceed("remove r1", dry_run=dry_run, yes=False, in_scripts=True)
        print_undo(context.obj, "backup undo")
    out, err = capsys.readouterr()
    assert ["context quarterdeck" in line for line in (out + err).splitlines()] == [False, True, True, True]
    assert f"{Path.cwd()}/kube/config qd backup undo" in err
