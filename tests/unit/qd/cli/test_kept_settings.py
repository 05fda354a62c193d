"""A command that changes one setting keeps the others, and does not overwrite a concurrent change."""

from __future__ import annotations

from dataclasses import replace
from importlib import import_module
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from controlplane.base.errors import QuarterdeckError
from controlplane.base.security import identity
from controlplane.base.security.pki import Certificate, read_certificate
from controlplane.client.backup_objects import read_settings, write_settings
from controlplane.kube.backups import BackupSettings
from controlplane.local.pki import Pki
from controlplane.pb.k8s.apps_v1_pb2 import Deployment
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.qd.cli import rollout
from controlplane.qd.cli_common.common import CliSettings
from tests.unit.qd.cli.manifests import DEPLOYMENT, replica_set
from tests.unit.qd.cli.rig import Rig


@pytest.fixture
def pki() -> Pki:
    return Pki.create(Path("pki"))


def issue(rig: Rig, line: str) -> Certificate:
    kind, name, *_ = line.split()
    rig.ok("certs", "--pki", "pki", "issue", *line.split())
    return read_certificate(Path(f"pki/{kind}s/{name}.crt").read_bytes())


@pytest.mark.parametrize("kind", ["member", "node"])
def test_a_new_certificate_keeps_its_addresses(rig: Rig, pki: Pki, kind: str) -> None:
    first = issue(rig, f"{kind} m1 -a 192.0.2.1 -a m1.example")
    assert issue(rig, f"{kind} m1 --days 30").names == first.names
    assert "192.0.2.1" not in issue(rig, f"{kind} m1 -a 192.0.2.2").names


def test_a_new_certificate_keeps_its_groups_its_limit_and_the_namespace_of_its_role(rig: Rig, pki: Pki) -> None:
    """Regression: the second command gave full access, and the third one the role in all namespaces."""
    issue(rig, "user bob -g dev --role view -n default")
    assert set(issue(rig, "user bob --days 30").organizations) == {"dev", identity.LIMITED}
    assert set(issue(rig, "user bob --role edit").organizations) == {"dev", identity.LIMITED}
    assert rig.run("get", "clusterrolebinding", "quarterdeck:user:bob").exit_code == 1
    assert "ClusterRole/edit" in rig.ok("get", "rolebinding", "quarterdeck:user:bob")
    assert set(issue(rig, "user bob -g ops").organizations) == {"ops", identity.LIMITED}
    assert set(issue(rig, f"user bob -g {identity.ADMINS}").organizations) == {identity.ADMINS}
    assert set(issue(rig, "user bob --role view").organizations) == {identity.LIMITED}


def test_turning_rebalancing_on_again_does_not_change_its_mode(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CliSettings, "report", AsyncMock())
    before = rig.ok("rebalance", "--auto", "on", "--delete-emptydir-data")
    assert rig.run("rebalance", "--auto", "on").exit_code == 2
    assert rig.ok("rebalance", "--auto", "show") == before


def test_cordon_scale_and_restart_keep_everything_else(rig: Rig) -> None:
    rig.put("{apiVersion: v1, kind: Node, metadata: {name: a}, spec: {taints: [{key: k, effect: NoSchedule}]}}")
    rig.put(DEPLOYMENT)
    noted = {"annotations": {"note": "kept"}}
    rig.do(rig.client().patch(Deployment, "web", {"spec": {"template": {"metadata": noted}}}, namespace="default"))
    for line in ("cordon a", "uncordon a", "scale deployment/web --replicas 7", "rollout restart web"):
        rig.ok(*line.split())
    spec = rig.get(Deployment, "web").spec
    assert (spec.replicas, spec.template.metadata.annotations["note"]) == (7, "kept")
    assert "k" in [taint.key for taint in rig.get(Node, "a", "").spec.taints]


def test_an_undo_does_not_overwrite_a_concurrent_rollout(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    uid = rig.put(DEPLOYMENT).metadata.uid
    for revision in (1, 2):
        rig.put(replica_set(f"web-{revision}", revision, f"image-{revision}", uid))
    read_history = rollout._history

    async def change_meanwhile(client, deployment):
        change = {"spec": {"template": {"spec": {"hostname": "newer"}}}}
        await client.patch(Deployment, "web", change, namespace="default")
        return await read_history(client, deployment)

    monkeypatch.setattr(rollout, "_history", change_meanwhile)
    done = rig.run("rollout", "undo", "web")
    assert (done.exit_code, rig.get(Deployment, "web").spec.template.spec.hostname) == (1, "newer")


@pytest.mark.parametrize("read", [BackupSettings(), BackupSettings(place="/a", key="a")])
def test_the_settings_of_backups_are_not_written_over_newer_ones(rig: Rig, read: BackupSettings) -> None:
    newer = BackupSettings(place="/b", key="b")
    rig.do(write_settings(rig.client(), newer))
    with pytest.raises(QuarterdeckError, match="meanwhile"):
        rig.do(write_settings(rig.client(), replace(read, every_s=60), before=read))
    rig.do(write_settings(rig.client(), replace(newer, every_s=60), before=newer))
    assert rig.do(read_settings(rig.client())) == replace(newer, every_s=60)


def test_enabling_backups_again_changes_only_the_named_rule(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: ``--keep daily=30`` ended the other rules, and so deleted the backups of the last hours."""
    for name, value in (("cluster_id_of", 1), ("_prepare_repository", ""), ("_confirm", None)):
        monkeypatch.setattr(
            import_module("controlplane.qd.procedures.backups.enable"), name, AsyncMock(return_value=value)
        )
    monkeypatch.setattr(CliSettings, "report", AsyncMock())
    rig.ok("backup", "enable", "place", "--keep", "last=3,hourly=5", "--every", "2h")
    rig.ok("backup", "enable", "place", "--keep", "daily=30")
    settings = rig.do(read_settings(rig.client()))
    assert (settings.retention, settings.every_s) == ("last=3,hourly=5,daily=30", 7200)
