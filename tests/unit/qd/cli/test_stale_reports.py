"""``qd status`` judges the stored reports itself, and calls nothing healthy by a report from before a restore."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import AsyncMock, MagicMock

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.errors import Code
from controlplane.base.limits import RESTORE_REVISIONS
from controlplane.client import ApiError
from controlplane.client.backup_objects import write_settings, write_status
from controlplane.diagnosis import backups
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.diagnosis.published import publish_request
from controlplane.diagnosis.replicas import ReplicaAnswer
from controlplane.kube.backups import SUSPENDED, BackupReport, BackupSettings
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse
from controlplane.qd.cli.backup import show
from controlplane.qd.machine import status
from controlplane.store.snapshot import load, restored_state
from tests.unit.qd.cli.manifests import NODE, pod
from tests.unit.qd.cli.rig import Rig

pytestmark = pytest.mark.quick


@pytest.fixture(autouse=True)
def replica(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> StatusResponse:
    """The answer of a leader that has just started, and has read no report yet."""
    answer = StatusResponse(name="r1", leader="r1", term=1, pid=1, wall_ms=SystemClock().wall_ms())
    store = MagicMock()
    store.__aenter__.return_value = rig.kv
    monkeypatch.setattr(status, "_ask", AsyncMock(return_value=ReplicaAnswer("r1", answer)))
    monkeypatch.setattr(status, "GrpcClient", lambda *_, **__: rig.connect())
    monkeypatch.setattr(status, "EtcdClient", lambda *_, **__: store)
    return answer


def read(rig: Rig) -> status.ClusterStatus:
    return rig.do(status.read_status(["127.0.0.1:1"], None))


def causes(rig: Rig) -> list[str]:
    return [one.cause for one in read(rig).findings]


def enable(rig: Rig) -> None:
    rig.do(write_settings(rig.client(), BackupSettings(place="/backups", since_ms=SystemClock().wall_ms())))


def report(rig: Rig, **changes: object) -> None:
    now_ms = SystemClock().wall_ms()
    made = BackupReport(checked_ms=now_ms, point_ms=now_ms, revision=rig.store.revision)
    rig.do(write_status(rig.client(), "objects", replace(made, **changes)))


def restore(rig: Rig) -> None:
    state = load(rig.store.snapshot())
    rig.store.restore(restored_state(state, revision_bump=RESTORE_REVISIONS, applied_index=rig.store.applied_index))


@pytest.mark.parametrize("command", [("status", "--check"), ("backup", "status", "--check")], ids=" ".join)
def test_backups_are_unknown_after_a_restore_until_the_archive_reports(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, command: tuple[str, ...]
) -> None:
    """Regression: for some seconds after a restore that left backups off, the check passed."""
    monkeypatch.setattr(show, "list_backups", AsyncMock(return_value=[]))
    enable(rig)
    report(rig)
    rig.ok(*command)
    restore(rig)
    done = rig.run(*command)
    assert (done.exit_code, "`qd backup enable /backups`" in done.stdout) == (1, True)
    report(rig)
    rig.ok(*command)


def test_backups_are_unknown_before_the_first_report(rig: Rig) -> None:
    assert causes(rig) == []
    enable(rig)
    assert causes(rig) == ["backup_unknown"]


def test_backups_that_are_known_to_be_off_are_not_unknown_too(rig: Rig) -> None:
    enable(rig)
    rig.do(write_status(rig.client(), "volumes", BackupReport(failures={SUSPENDED: "restored"})))
    assert causes(rig) == ["backup_failed"]


def test_backups_are_unknown_if_their_report_cannot_be_read(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backups, "read_status", AsyncMock(side_effect=ApiError(Code.UNAVAILABLE, "no leader")))
    assert causes(rig) == ["backup_unknown"]


def test_a_wrong_clock_of_the_user_makes_no_backup_overdue(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    enable(rig)
    report(rig)
    later_ms = SystemClock().wall_ms() + 600_000
    monkeypatch.setattr(SystemClock, "wall_ms", lambda _: later_ms)
    assert causes(rig) == []


def test_stored_problems_show_once_before_and_after_a_replica_has_read_them(rig: Rig, replica: StatusResponse) -> None:
    """Regression: the check passed for some seconds after a restart of the replicas."""
    enable(rig)
    report(rig, failures={"objects": "the location is gone"})
    rig.do(rig.kv.put(publish_request("address", [ClusterFinding("address_missing", "no holder", "Start one")])))
    assert sorted(causes(rig)) == ["address_missing", "backup_failed"]
    replica.findings.extend(one.to_message() for one in read(rig).findings)
    assert sorted(causes(rig)) == ["address_missing", "backup_failed"]


def test_a_node_is_unknown_after_a_restore_until_its_agent_is_heard(rig: Rig) -> None:
    """Regression: the nodes and pods of a snapshot were ready, although their machines were gone."""
    rig.put(NODE)
    rig.put(pod("web", node="node-1"))
    restore(rig)
    found = read(rig)
    assert (causes(rig), found.pods) == (["node_unknown"], {"Unknown": 1})
    assert (found.nodes[0].ready, found.nodes[0].status) == (False, "Unknown")
    node = rig.do(rig.client().get(Node, "node-1"))
    node.status.conditions[0].lastHeartbeatTime.seconds = 1
    rig.do(rig.client().update_status(node))
    assert (causes(rig), read(rig).pods) == ([], {"Running": 1})
