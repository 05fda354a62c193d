"""A command does not exit with 0 if a part of its answer is missing, or if it could not check something."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from controlplane.base.errors import Code
from controlplane.client import ApiError
from controlplane.client.http_client import HttpClient
from controlplane.diagnosis.cloud import read_cloud_findings
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.diagnosis.ingresses import read_ingress_findings
from controlplane.pb.etcd.rpc_pb2 import PutRequest
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.qd.cli import doctor, nodes, status, timeline
from controlplane.qd.doctor.check import CheckReport
from controlplane.qd.machine.status import ClusterStatus
from tests.unit.qd.cli.manifests import DEPLOYMENT
from tests.unit.qd.cli.rig import Rig, save

SECRET_KEY = b"/registry/secrets/default/a"
POD = """
{apiVersion: v1, kind: Pod, metadata: {name: %s, namespace: default, labels: %s},
 spec: {containers: [{name: a, image: host}]}}
"""


def test_an_object_that_cannot_be_decrypted_fails_an_export_and_shows_in_a_diff(rig: Rig) -> None:
    for name in ("first", "second"):
        rig.do(rig.kv.put(PutRequest(key=SECRET_KEY, value=b"k8s:enc:aescbc:v1:key:" + name.encode())))
        save(rig, Path(name))
    exported = rig.run("snapshot", "export", "first", "-")
    assert (exported.exit_code, "the export is incomplete" in exported.stderr) == (1, True)
    assert rig.run("-n", "default", "diff", "first", "second").exit_code == 1
    rig.ok("-n", "kube-public", "snapshot", "export", "first", "-")
    rig.ok("-n", "kube-public", "diff", "first", "second")


def test_the_kinds_of_a_silent_extension_server_are_missed(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    group = {"metadata": {"name": "metrics.k8s.io"}, "versions": [{"version": "v1beta1", "freshness": "Stale"}]}
    monkeypatch.setattr(HttpClient, "ask", AsyncMock(side_effect=[{"items": []}, {"items": [group]}]))
    done = rig.run("api-resources")
    assert (done.exit_code, "metrics.k8s.io/v1beta1 does not answer" in done.stderr) == (1, True)


@pytest.mark.parametrize(("silent", "code"), [([], 0), (["r2"], 1)])
def test_a_timeline_needs_all_replicas(rig: Rig, monkeypatch: pytest.MonkeyPatch, silent: list[str], code: int) -> None:
    monkeypatch.setattr(timeline, "read_timeline", AsyncMock(return_value=([], silent)))
    done = rig.run("timeline", "-o", "json")
    assert (done.exit_code, done.stdout) == (code, "[]\n")


def test_a_status_without_nodes_and_pods_fails(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    found = ClusterStatus("r1", 1, [], [], [], {}, 0, ["unknown"], None, [ClusterFinding("workload_unknown", "", "")])
    monkeypatch.setattr(status, "gather", AsyncMock(return_value=found))
    assert rig.run("status", "-o", "json").exit_code == 1


@pytest.mark.parametrize("read", [read_cloud_findings, read_ingress_findings])
async def test_status_reports_a_forbidden_read_as_a_problem(read) -> None:
    client = AsyncMock()
    client.get.side_effect = client.list.side_effect = ApiError(Code.PERMISSION_DENIED, "forbidden")
    assert "not checked" in (await read(client))[0].what


def test_the_doctor_has_no_verdict_without_all_checks(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "role_of_machine", lambda *_: None)
    monkeypatch.setattr(doctor, "check_up", lambda *_: iter([("firewall", CheckReport("no root", is_checked=False))]))
    done = rig.run("doctor", "--data-dir", "empty")
    assert (done.exit_code, done.stdout[:11]) == (4, "?  firewall")


def test_a_node_with_a_new_bare_pod_is_not_drained(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    rig.put("{apiVersion: v1, kind: Node, metadata: {name: a}}")
    monkeypatch.setattr(nodes, "pods_of_node", AsyncMock(side_effect=[[], [Pod(metadata={"name": "late"})]]))
    done = rig.run("drain", "a")
    assert (done.exit_code, "drained" in done.stdout, "late" in done.stderr) == (1, False, True)


def test_the_logs_of_a_deployment_follow_the_expressions_of_its_selector(rig: Rig) -> None:
    """Regression: they were those of the first pod in the namespace."""
    expression = "matchExpressions: [{key: app, operator: In, values: [web]}]"
    rig.put(DEPLOYMENT.replace("matchLabels: {app: web}", expression))
    rig.put(POD % ("another", "{app: db}"))
    rig.put(POD % ("web-1", "{app: web}"))
    rig.log_answers.append([])
    rig.ok("logs", "deployment/web")
    assert rig.logs_asked[0].pod == "web-1"
