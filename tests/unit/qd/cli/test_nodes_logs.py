"""``qd cordon``, ``uncordon``, ``drain``, ``logs``."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.base.errors import Code
from controlplane.client.interface import ApiError, NotFoundError, UnavailableError
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.qd.cli.manifests import DEPLOYMENT, NODE, pod
from tests.unit.qd.cli.rig import Rig

BUDGET = """
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: web, namespace: default}
spec: {minAvailable: 1, selector: {matchLabels: {app: web}}}
"""
GONE = UnavailableError(Code.UNAVAILABLE, "failed to connect")


def test_cordon_and_uncordon_mark_and_say_when_there_was_nothing_to_do(rig: Rig) -> None:
    rig.put(NODE)
    assert rig.ok("cordon", "node-1") == "node/node-1 cordoned\n"
    assert rig.get(Node, "node-1", "").spec.unschedulable
    assert rig.ok("cordon", "node/node-1") == "node/node-1 already cordoned\n"
    assert rig.rows("get", "nodes")[1][1] == "Ready,SchedulingDisabled"
    assert rig.ok("uncordon", "node-1") == "node/node-1 uncordoned\n"
    assert rig.ok("uncordon", "no/node-1") == "node/node-1 already uncordoned\n"
    assert not rig.get(Node, "node-1", "").spec.unschedulable


@pytest.mark.parametrize("word", ["cordon", "uncordon", "drain"])
def test_a_node_must_be_there(rig: Rig, word: str) -> None:
    result = rig.run(word, "nope")
    assert (result.exit_code, result.stderr) == (1, 'Error from server (NotFound): nodes "nope" not found\n')
    assert rig.run(word, "pod/nope").exit_code == 2
    assert rig.run(word).exit_code == 2


def test_drain_evicts_what_a_controller_replaces_and_leaves_other_nodes_alone(rig: Rig) -> None:
    rig.put(NODE)
    for ended, phase in ((pod("a", node="node-1"), "Succeeded"), (pod("b", node="node-1", owner=""), "Failed")):
        told = ended.replace("state: {running: {}}", "state: {terminated: {exitCode: 0}}")
        rig.put(told.replace("phase: Running", f"phase: {phase}"))
    rig.put(pod("c", node="node-2"))
    rig.put(pod("d", node="node-1").replace("kind: ReplicaSet", "kind: DaemonSet"))
    refused = rig.run("drain", "node-1")
    assert (refused.exit_code, "use --ignore-daemonsets to leave them): default/d" in refused.stderr) == (1, True)
    result = rig.run("drain", "node-1", "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=60s")
    assert result.exit_code == 0
    assert result.stdout.endswith("node/node-1 drained\n")
    assert result.stderr.startswith("forecast: ")
    assert result.stderr.endswith("\nevicting pod default/a\nevicting pod default/b\n")
    assert rig.ok("get", "pods", "-o", "name") == "pod/c\npod/d\n"


def test_drain_refuses_pods_that_nobody_would_replace_unless_forced(rig: Rig) -> None:
    rig.put(NODE)
    rig.put(pod("bare", node="node-1", owner=""))
    result = rig.run("drain", "node-1")
    assert result.exit_code == 1
    assert "--force" in result.stderr
    assert "default/bare" in result.stderr
    assert not rig.get(Pod, "bare").metadata.HasField("deletionTimestamp")
    assert rig.get(Node, "node-1", "").spec.unschedulable
    forced = rig.run("drain", "node-1", "--force", "--grace-period", "0")
    assert forced.exit_code == 0
    with pytest.raises(NotFoundError):
        rig.get(Pod, "bare")


def test_drain_asks_before_it_loses_what_is_in_emptydir_volumes(rig: Rig) -> None:
    """Regression: the command deleted these volumes without a warning."""
    rig.put(NODE)
    volume = "volumes: [{name: v, emptyDir: {}}]\n  containers:"
    rig.put(pod("cache", node="node-1").replace("containers:", volume, 1))
    rig.put(pod("done", node="node-1").replace("containers:", volume, 1).replace("phase: Running", "phase: Failed"))
    result = rig.run("drain", "node-1")
    assert result.exit_code == 1
    assert "--delete-emptydir-data to delete their data): default/cache; node/node-1 stays cordoned" in result.stderr
    assert not rig.get(Pod, "cache").metadata.HasField("deletionTimestamp")
    rig.run("drain", "node-1", "--delete-emptydir-data", "--timeout", "0")
    assert rig.get(Pod, "cache").metadata.HasField("deletionTimestamp")


def test_drain_says_what_did_not_go_in_time(rig: Rig) -> None:
    rig.put(NODE)
    rig.put(pod("slow", node="node-1"))
    result = rig.run("drain", "node-1", "--timeout", "0")
    assert result.exit_code == 1
    assert "still on node-1 after 0 s: default/slow" in result.stderr
    assert rig.get(Pod, "slow").metadata.HasField("deletionTimestamp")


def test_drain_waits_for_the_disruption_budget_and_goes_on(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    rig.put(NODE)
    rig.put(pod("web", node="node-1"))
    rig.ok("apply", "-f", "-", stdin=BUDGET)
    result = rig.run("drain", "node-1", "--timeout", "0")
    assert result.exit_code == 1
    why = "The disruption budget web is still being processed by the server."
    assert f"waiting to evict pod default/web: {why}\nerror: these pods are still on node-1" in result.stderr
    assert not rig.get(Pod, "web").metadata.HasField("deletionTimestamp")
    monkeypatch.setattr("controlplane.qd.procedures.eviction._REFUSED_S", 0.0)
    evict = rig.api.evict

    async def evict_after_the_budget(request: api_pb2.EvictRequest) -> api_pb2.Object:
        try:
            return await evict(request)
        except ApiError:
            row: Any = info_of(PodDisruptionBudget).as_type
            await rig.client().delete(row, "web", namespace="default")
            raise

    monkeypatch.setattr(rig.api, "evict", evict_after_the_budget)
    result = rig.run("drain", "node-1", "--timeout", "60", "--grace-period", "0")
    assert result.stderr.endswith("evicting pod default/web\n"), result.stderr
    assert result.exit_code == 0


def test_drain_of_an_empty_node(rig: Rig) -> None:
    rig.put(NODE)
    assert rig.ok("drain", "node-1") == "node/node-1 cordoned\nnode/node-1 drained\n"


def test_logs_are_passed_on_byte_for_byte(rig: Rig) -> None:
    rig.log_answers.append([b"one\n", b"tw\xffo"])
    result = rig.run("logs", "pod/web-1", "-c", "main", "--tail", "5", "-f", "-p", "--timestamps", "-n", "blue")
    assert result.exit_code == 0
    assert result.stdout_bytes == b"one\ntw\xffo"
    (asked,) = rig.logs_asked
    assert (asked.namespace, asked.pod, asked.container, asked.tail_lines) == ("blue", "web-1", "main", 5)
    assert (asked.follow, asked.previous, asked.timestamps) == (True, True, True)


@pytest.mark.parametrize(("words", "tail"), [((), None), (("--tail=-1",), None), (("--tail=0",), 0)])
def test_without_a_tail_all_lines_are_asked_for(rig: Rig, words: tuple[str, ...], tail: int | None) -> None:
    rig.log_answers.append([])
    rig.ok("logs", "web-1", *words)
    (asked,) = rig.logs_asked
    assert (asked.tail_lines if asked.HasField("tail_lines") else None) == tail


def test_logs_of_a_deployment_are_those_of_its_first_pod(rig: Rig) -> None:
    rig.put(DEPLOYMENT)
    for name, app in (("web-b", "web"), ("web-a", "web"), ("db", "db")):
        rig.put(pod(name, app=app))
    rig.log_answers.append([b"hello\n"])
    result = rig.run("logs", "deploy/web")
    assert (result.stdout, result.stderr) == ("hello\n", "Found 2 pods, using pod/web-a\n")
    assert rig.logs_asked[0].pod == "web-a"


def test_what_has_no_logs(rig: Rig) -> None:
    assert "services have no logs" in rig.run("logs", "svc/web").stderr
    rig.put(DEPLOYMENT)
    assert "has no pods" in rig.run("logs", "deploy/web").stderr


def test_a_replica_that_does_not_answer_is_passed_over(rig: Rig) -> None:
    rig.log_answers += [GONE, GONE, [b"hello\n"]]
    assert rig.ok("logs", "web-1") == "hello\n"


def test_no_replica_answers(rig: Rig) -> None:
    rig.log_answers += [GONE] * 20
    result = rig.run("logs", "web-1")
    assert result.exit_code == 3
    assert "failed to connect" in result.stderr


def test_the_servers_refusal_is_told(rig: Rig) -> None:
    rig.log_answers.append(ApiError(Code.INVALID_ARGUMENT, "container x is not valid", reason="BadRequest"))
    result = rig.run("logs", "web-1", "-c", "x")
    assert (result.exit_code, result.stderr) == (1, "Error from server (BadRequest): container x is not valid\n")
