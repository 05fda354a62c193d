"""Clusters inside a test, used as in users' tests: by fixture, and over HTTP like any client of Kubernetes."""

from __future__ import annotations

import base64
import json
import subprocess
import sys
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from controlplane.client import EtcdClient, GrpcClient
from controlplane.controllers.cluster_time import RECORD_ANNOTATION
from controlplane.local.procfs import stat_of
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.testing.cluster import Cluster, cluster
from tests.unit.testing.clusters_support import PODS, ask
from tests.waiting import wait_until

DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"
JOBS = "/apis/batch/v1/namespaces/default/jobs"
LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases"


def read(of: Cluster, path: str) -> Any:
    """Read an object. Return None while no replica leads, because an election may take longer than the timeout of a
    request."""
    try:
        return ask(of, path)
    except urllib.error.HTTPError as error:
        with error:
            if error.code not in (503, 504):
                raise
    return None


def deploy(to: Cluster, replicas: int = 2) -> None:
    labels = {"app": "web"}
    probe = {"httpGet": {"path": "/", "port": 80}, "initialDelaySeconds": 60}
    pod = {"containers": [{"name": "web", "image": "nginx:1.27", "readinessProbe": probe}]}
    template = {"metadata": {"labels": labels}, "spec": pod}
    spec = {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template}
    ask(to, DEPLOYMENTS, {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": spec})


def containers(of: Cluster) -> list[Any]:
    return [status for pod in ask(of, PODS)["items"] for status in pod["status"].get("containerStatuses", [])]


def test_a_deployment_is_ready_at_once(quarterdeck: Cluster) -> None:
    deploy(quarterdeck)
    quarterdeck.pods("app=web").wait_ready(2)
    wait_until(lambda: ask(quarterdeck, f"{DEPLOYMENTS}/web")["status"].get("readyReplicas") == 2)


def test_pods_fail_until_they_are_told_to_run(quarterdeck: Cluster) -> None:
    web = quarterdeck.pods("app=web").fail(exit_code=3)
    deploy(quarterdeck, 1)
    (status,) = wait_until(
        lambda: [s for s in containers(quarterdeck) if "waiting" in s["state"] and s["restartCount"]]
    )
    assert status["state"]["waiting"]["reason"] == "CrashLoopBackOff"
    assert status["lastState"]["terminated"]["exitCode"] == 3
    web.run()
    quarterdeck.advance("30s")  # longer than the container's back-off
    web.wait_ready(1)


def test_pods_run_and_are_not_ready(quarterdeck: Cluster) -> None:
    deploy(quarterdeck)
    web = quarterdeck.pods("app=web")
    web.wait_ready(2)
    web.unready()
    wait_until(lambda: not any(status["ready"] for status in containers(quarterdeck)))
    assert all("running" in status["state"] for status in containers(quarterdeck))
    with pytest.raises(TimeoutError, match="0 ready, want 2"):
        web.wait_ready(2, timeout=0)
    web.ready()
    web.wait_ready(2)


def test_who_waits_in_vain_is_told_why(quarterdeck: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the error message described crashing pods as "Running"."""
    monkeypatch.setattr("controlplane.testing.unready._LOG_S", 60.0)  # the machine may be busy
    assert quarterdeck.unready_pods() == ""
    web = quarterdeck.pods("app=web").fail(exit_code=3).log("cannot open config.yaml")
    deploy(quarterdeck, 1)
    # The event and the pod's status are separate writes, in either order.
    wait_until(lambda: all(text in quarterdeck.unready_pods() for text in ("event BackOff: ", "CrashLoopBackOff")))
    with pytest.raises(TimeoutError) as caught:
        web.wait_ready(1, timeout=0)
    for expected in ("CrashLoopBackOff", "ended with exit code 3", "event BackOff: ", "    cannot open config.yaml"):
        assert expected in str(caught.value)


_FAILS = """
import json, urllib.request

def test_it(quarterdeck_namespace, quarterdeck_session):
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "big"}, "spec": {
        "containers": [{"name": "main", "image": "any", "resources": {"requests": {"cpu": "9999"}}}]}}
    url = f"{quarterdeck_session.url}/api/v1/namespaces/%s/pods"
    for namespace in (quarterdeck_namespace, "default"):
        body = json.dumps(pod).encode()
        headers = {"Content-Type": "application/json"}
        urllib.request.urlopen(urllib.request.Request(url % namespace, body, headers)).close()
    while "Insufficient cpu" not in quarterdeck_session.unready_pods(quarterdeck_namespace):
        pass
    assert False
"""


def test_the_report_of_a_failed_test_says_why_its_pods_are_not_ready(tmp_path: Path) -> None:
    (tmp_path / "test_fails.py").write_text(_FAILS)
    run = [sys.executable, "-m", "pytest", "-q", "-p", "no:randomly", "-p", "no:cacheprovider", "test_fails.py"]
    done = subprocess.run(run, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert "- pods of quarterdeck_session that are not ready -" in done.stdout, done.stdout + done.stderr
    assert done.stdout.count("/big: Pending") == 1  # the other namespace's pod belongs to another test


def test_pods_get_ready_after_a_while(quarterdeck: Cluster) -> None:
    web = quarterdeck.pods("app=web").ready(after="1m")
    deploy(quarterdeck, 1)
    wait_until(lambda: any("running" in status["state"] for status in containers(quarterdeck)))
    assert not containers(quarterdeck)[0]["ready"]
    quarterdeck.advance("1m")
    web.wait_ready(1)


def test_a_crash_restarts_containers_once(quarterdeck: Cluster) -> None:
    deploy(quarterdeck, 1)
    web = quarterdeck.pods("app=web")
    web.wait_ready(1)
    web.crash(exit_code=9)
    wait_until(lambda: [s["restartCount"] for s in containers(quarterdeck)] == [1])
    web.wait_ready(1)
    assert containers(quarterdeck)[0]["lastState"]["terminated"]["exitCode"] == 9


def test_logs_say_what_the_test_says(quarterdeck: Cluster) -> None:
    pods = quarterdeck.pods().log("before")
    pod = {"metadata": {"name": "one"}, "spec": {"containers": [{"name": "main", "image": "any"}]}}
    ask(quarterdeck, PODS, {"apiVersion": "v1", "kind": "Pod", **pod})
    pods.wait_ready(1)
    pods.log("after")
    with urllib.request.urlopen(f"{quarterdeck.url}{PODS}/one/log", timeout=30) as log:
        assert log.read() == b"before\nafter\n"
    with pytest.raises(urllib.error.HTTPError, match="404"):
        urllib.request.urlopen(f"{quarterdeck.url}{PODS}/two/log", timeout=30)


@pytest.mark.quarterdeck(replicas=3)
def test_the_api_outlives_its_leader(quarterdeck: Cluster) -> None:
    deploy(quarterdeck)
    assert quarterdeck.kill_leader() in ("r1", "r2", "r3")
    quarterdeck.pods("app=web").wait_ready(2)
    quarterdeck.heal()
    quarterdeck.kill_leader()  # this needs the first replica back, or there would be no majority
    assert wait_until(lambda: read(quarterdeck, f"{DEPLOYMENTS}/web"))["spec"]["replicas"] == 2


async def test_grpc_and_etcd_have_the_same_address(quarterdeck: Cluster) -> None:
    async with GrpcClient([quarterdeck.endpoint]) as api, EtcdClient([quarterdeck.endpoint]) as etcd:
        assert [node.metadata.name for node in (await api.list(Node)).items] == ["node-1"]
        await etcd.put(b"greeting", b"ahoy")
        found = await etcd.get(b"greeting")
        assert found is not None
        assert found.value == b"ahoy"


@pytest.mark.quarterdeck(replicas=2)
def test_replicas_without_a_majority_come_back_with_their_data(quarterdeck: Cluster) -> None:
    deploy(quarterdeck)
    quarterdeck.kill_leader()
    with pytest.raises(ValueError, match=r"1 of 2 replicas are running; heal\(\)"):
        quarterdeck.kill_leader()
    quarterdeck.heal()
    quarterdeck.pods("app=web").wait_ready(2)


def test_the_only_replica_is_not_killed(quarterdeck: Cluster) -> None:
    """Regression: the README's example ended with a dead cluster."""
    with pytest.raises(ValueError, match="use replicas=3"):
        quarterdeck.kill_leader()
    deploy(quarterdeck)


@pytest.mark.quarterdeck(nodes=3)
def test_pods_of_a_node_that_is_cut_off_are_replaced(quarterdeck: Cluster) -> None:
    deploy(quarterdeck, 3)
    quarterdeck.pods("app=web").wait_ready(3)
    quarterdeck.cut("node-1")
    quarterdeck.advance("6m")  # pods tolerate an unreachable node for five minutes

    def is_replaced() -> bool:
        living = [pod for pod in ask(quarterdeck, PODS)["items"] if "deletionTimestamp" not in pod["metadata"]]
        return len(living) == 3 and all(pod["spec"].get("nodeName") in ("node-2", "node-3") for pod in living)

    wait_until(is_replaced)
    quarterdeck.heal()
    quarterdeck.pods("app=web").wait_ready(3)
    with pytest.raises(ValueError, match="there are: node-1, node-2, node-3"):
        quarterdeck.cut("node-4")


def test_a_snapshot_brings_everything_back(quarterdeck: Cluster) -> None:
    deploy(quarterdeck)
    web = quarterdeck.pods("app=web")
    web.wait_ready(2)
    snapshot = quarterdeck.snapshot()
    ask(quarterdeck, f"{DEPLOYMENTS}/web", method="DELETE")
    web.wait_ready(0)
    quarterdeck.restore(snapshot)
    web.wait_ready(2)
    quarterdeck.restore(snapshot)
    assert ask(quarterdeck, "/restores")["count"] == 2


def test_a_time_to_live_ends_on_time_after_a_restore(quarterdeck: Cluster) -> None:
    """The manager took the clock record in the snapshot for that of another machine, so limits ended late."""
    wait_until(lambda: RECORD_ANNOTATION in str(ask(quarterdeck, LEASES)))
    snapshot = quarterdeck.snapshot()
    quarterdeck.restore(snapshot)
    quarterdeck.advance("50s")
    quarterdeck.restore(snapshot)
    pod = {"restartPolicy": "Never", "containers": [{"name": "main", "image": "nginx:1.27"}]}
    spec = {"ttlSecondsAfterFinished": 100, "template": {"spec": pod}}
    ask(quarterdeck, JOBS, {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "once"}, "spec": spec})
    wait_until(lambda: "completionTime" in ask(quarterdeck, f"{JOBS}/once").get("status", {}))
    quarterdeck.advance("102s")
    wait_until(lambda: not ask(quarterdeck, JOBS)["items"], timeout_s=30)  # less than the 50 s that were lost


_SHARED = """
import json, urllib.request

seen = []

def test_a_namespace(quarterdeck_session, quarterdeck_namespace):
    with urllib.request.urlopen(f"{quarterdeck_session.url}/api/v1/namespaces/{quarterdeck_namespace}") as answer:
        assert json.load(answer)["status"]["phase"] == "Active"
    seen.append((quarterdeck_session.url, quarterdeck_namespace))

test_another_one = test_a_namespace

def test_both():
    (url, one), (same_url, other) = seen
    assert url == same_url and one != other
"""


def test_tests_may_share_a_cluster_and_have_a_namespace_each(tmp_path: Path) -> None:
    # These tests run in a process of their own, because their cluster lives until the end of the test run.
    (tmp_path / "test_shared.py").write_text(_SHARED)
    run = [sys.executable, "-m", "pytest", "-q", "-p", "no:randomly", "-p", "no:cacheprovider", "test_shared.py"]
    done = subprocess.run(run, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert "3 passed" in done.stdout, done.stdout + done.stderr


def test_two_clusters_know_nothing_of_each_other() -> None:
    with cluster(nodes=0) as one, cluster(nodes=0) as other:
        ask(one, "/api/v1/namespaces", {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "mine"}})
        names = [item["metadata"]["name"] for item in ask(other, "/api/v1/namespaces")["items"]]
        assert "default" in names
        assert "mine" not in names
    with pytest.raises(RuntimeError, match="the cluster is closed"):
        one.heal()


@pytest.mark.parametrize("size", [{"replicas": 0}, {"replicas": 8}, {"nodes": -1}, {"nodes": 101}, {"nodes": "fake"}])
def test_a_size_that_cannot_be_had_is_refused(size: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match="want"):
        cluster(**size)


@pytest.mark.slow
def test_pods_of_a_real_node_are_processes() -> None:
    with cluster(nodes="real") as real:
        command = ["sh", "-c", "echo I am $$; exec sleep 300"]
        pod = {
            "metadata": {"name": "one"},
            "spec": {"containers": [{"name": "main", "image": "host", "command": command}]},
        }
        ask(real, PODS, {"apiVersion": "v1", "kind": "Pod", **pod})
        real.pods().wait_ready(1, timeout=30)

        def printed() -> bytes:
            with urllib.request.urlopen(f"{real.url}{PODS}/one/log", timeout=30) as log:
                return log.read()

        assert wait_until(printed).startswith(b"I am ")
        with pytest.raises(ValueError, match="pods are real processes"):
            real.pods().fail()


KILLED = """
import json, os, signal, urllib.request, quarterdeck
cluster = quarterdeck.cluster(nodes=%(nodes)r)
if %(nodes)r == "real":
    container = {"name": "main", "image": "host", "command": ["sh", "-c", "echo $$$$; exec sleep 300"]}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "one"}, "spec": {"containers": [container]}}
    url = cluster.url + "/api/v1/namespaces/default/pods"
    headers = {"Content-Type": "application/json"}
    urllib.request.urlopen(urllib.request.Request(url, json.dumps(pod).encode(), headers)).close()
    cluster.pods().wait_ready(1)
    while not (pid := urllib.request.urlopen(url + "/one/log").read().strip()):
        pass
    print(pid.decode(), cluster._real._process.pid, end=" ")
print(cluster.kubeconfig.parent, flush=True)
os.kill(os.getpid(), signal.%(signal)s)
"""


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "signame"), [(1, "SIGTERM"), ("real", "SIGKILL")])
def test_a_test_run_that_is_killed_leaves_no_files_and_no_processes(nodes: int | str, signame: str) -> None:
    """Regression: a cancelled CI job left the agent of ``nodes="real"`` and its pods running."""
    program = KILLED % {"nodes": nodes, "signal": signame}
    done = subprocess.run([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True, check=False)
    assert done.returncode < 0
    *pids, folder = done.stdout.split()
    assert len(pids) == (2 if nodes == "real" else 0)
    wait_until(lambda: not Path(folder).exists())
    wait_until(lambda: not any(is_alive(int(pid)) for pid in pids))


def is_alive(pid: int) -> bool:
    stat = stat_of(pid)
    return stat is not None and stat.alive


def test_controllers_work_on_after_somebody_has_deleted_the_leader_key(quarterdeck: Cluster) -> None:
    """``etcdctl del --prefix ""`` deletes this key. The key fences off the controllers of earlier leaders."""
    deploy(quarterdeck, 1)
    quarterdeck.pods("app=web").wait_ready(1)
    key = base64.b64encode(b"/quarterdeck/leader").decode()
    assert ask(quarterdeck, "/v3/kv/deleterange", {"key": key})["deleted"] == "1"
    scale = {"spec": {"replicas": 2}}
    request = urllib.request.Request(
        f"{quarterdeck.url}{DEPLOYMENTS}/web",
        json.dumps(scale).encode(),
        {"Content-Type": "application/merge-patch+json"},
        method="PATCH",
    )
    urllib.request.urlopen(request, timeout=30).close()
    quarterdeck.advance("1m")  # the leader notices the deletion when it renews its Leases
    quarterdeck.pods("app=web").wait_ready(2)


def test_real_nodes_are_refused_on_another_system(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controlplane.base.host.system.is_linux", lambda: False)
    with pytest.raises(ValueError, match='nodes="real" needs Linux'):
        cluster(nodes="real")
