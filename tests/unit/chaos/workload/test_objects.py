"""The facts that the load part ``objects`` takes from the API's objects."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
import yaml
from google.protobuf.message import Message

from chaos.causes.placement import second_replica
from chaos.history import Header, Recorder, load
from chaos.judge.objects import Objects
from chaos.workload.objects import ObjectRecorder, pod_facts, workload_facts
from controlplane.kube.encoding.jsonpb import MessageReader
from controlplane.pb.k8s.apps_v1_pb2 import Deployment, StatefulSet
from controlplane.pb.k8s.autoscaling_v2_pb2 import HorizontalPodAutoscaler
from controlplane.pb.k8s.core_v1_pb2 import Pod, Service
from tests.unit.chaos.shop import SELECTOR, Shop

DATABASE = """
spec:
  replicas: 2
  volumeClaimTemplates: [{metadata: {name: data}}]
  template:
    metadata: {labels: {app: db}, annotations: {note: hunter2}}
    spec:
      nodeSelector: {disk: ssd}
      terminationGracePeriodSeconds: 0
      volumes: [{name: scratch, emptyDir: {}}, {name: unused, emptyDir: {}}]
      initContainers: [{name: seed, volumeMounts: [{name: data, mountPath: /data}]}]
      containers:
        - {name: logs, volumeMounts: [{name: unused, mountPath: /unused, readOnly: true}]}
        - name: db
          args: [--password=hunter2]
          env: [{name: PASSWORD, value: hunter2}]
          ports: [{containerPort: 5432}]
          readinessProbe: {exec: {command: [login, hunter2]}}
          resources: {requests: {cpu: 500m}}
          volumeMounts: [{name: data, mountPath: /data}, {name: scratch, mountPath: /scratch}]
"""
CRASHED = """
metadata:
  namespace: shop
  labels: {pod-template-hash: abc}
  ownerReferences: [{kind: ReplicaSet, name: my-web-abc, controller: true}]
status:
  containerStatuses:
    - restartCount: 2
      state: {waiting: {reason: CrashLoopBackOff, message: hunter2}}
      lastState: {terminated: {exitCode: 137, reason: OOMKilled, message: hunter2}}
"""


def parsed(kind: type[Message], text: str) -> Any:
    message, reader = kind(), MessageReader()
    reader.read(yaml.safe_load(text), message)
    assert not reader.faults
    return message


def test_a_workloads_facts_have_its_serving_container_and_written_volumes_but_no_secret() -> None:
    facts = workload_facts(parsed(StatefulSet, DATABASE))
    assert (facts.container, facts.port, facts.readiness, facts.unprobed) == ("db", 5432, "exec", "")
    assert (facts.empty_dirs, facts.claims, facts.init_writers) == (("scratch",), ("data",), ("seed",))
    assert (facts.pinned_by, facts.grace_s, facts.requests) == (("nodeSelector",), 0, "cpu: 500m")
    assert "hunter2" not in repr(facts)


@pytest.mark.parametrize(("surge", "surges"), [("25%", True), ("1", True), ("0", False), ("0%", False)])
def test_a_workloads_facts_say_whether_its_rollout_starts_an_extra_pod(surge: str, surges: bool) -> None:
    deployment = parsed(Deployment, f"spec: {{strategy: {{rollingUpdate: {{maxSurge: {surge}}}}}}}")
    assert workload_facts(deployment).surges is surges


@pytest.mark.parametrize(
    ("sidecar_port", "service_ports"),
    [
        ("{containerPort: 9100}", "[{port: 80, targetPort: web}]"),
        ("{containerPort: 9100}", "[{port: 8080}, {name: metrics, port: 9100}]"),
        ("{name: metrics, containerPort: 9100}", "[]"),
    ],
)
def test_a_sidecar_without_a_probe_is_not_taken_for_the_serving_container(
    sidecar_port: str, service_ports: str
) -> None:
    main = "{name: main, ports: [{name: web, containerPort: 8080}], readinessProbe: {tcpSocket: {port: web}}}"
    pod = f"metadata: {{labels: {{app: a}}}}\nspec: {{containers: [{{name: side, ports: [{sidecar_port}]}}, {main}]}}"
    service = parsed(Service, f"spec: {{selector: {{app: a}}, ports: {service_ports}}}")
    facts = workload_facts(parsed(Pod, pod), [service])
    assert (facts.container, facts.unprobed) == ("main", "")


@pytest.mark.parametrize(
    ("command", "writers"),
    [
        ("mkdir -p /data/db && chown -R 999 /data 2>/dev/null", ()),
        ("set -e\n# for the database\n/bin/chown 999 /data >/dev/null 2>&1 || true\n", ()),
        ("cp /seed /data/db; chmod 600 /data/db", ("seed",)),
        ("python3 seed.py && chown -R 999 /data", ("seed",)),
        ("echo '[]' > /data/db; chmod 600 /data/db", ("seed",)),
    ],
)
def test_an_init_container_that_only_sets_permissions_writes_no_data(command: str, writers: tuple[str, ...]) -> None:
    database = parsed(StatefulSet, DATABASE)
    database.spec.template.spec.initContainers[0].command[:] = ["sh", "-c", command]
    assert workload_facts(database).init_writers == writers


def test_an_init_container_may_set_permissions_without_a_shell() -> None:
    database = parsed(StatefulSet, DATABASE)
    database.spec.template.spec.initContainers[0].command[:] = ["chown", "-c", "999", "/data"]
    assert workload_facts(database).init_writers == ()


@pytest.mark.parametrize(
    ("containers", "service_port"),
    [
        ("[{name: main, ports: [{containerPort: 9100}, {containerPort: 8080}]}]", "{port: 80, targetPort: 8080}"),
        ("[{name: main, ports: [{name: metrics, containerPort: 9100}, {containerPort: 8080}]}]", ""),
        ("[{name: logs}, {name: main, ports: [{name: promotions, containerPort: 8080}]}]", ""),
        ("[{name: side, ports: [{containerPort: 9100}]}, {name: main}]", "{port: 80, targetPort: 8080}"),
    ],
)
def test_the_suggested_probe_asks_the_port_that_gets_the_requests(containers: str, service_port: str) -> None:
    pod = parsed(Pod, f"metadata: {{labels: {{app: a}}}}\nspec: {{containers: {containers}}}")
    facts = workload_facts(pod, [parsed(Service, f"spec: {{selector: {{app: a}}, ports: [{service_port}]}}")])
    assert (facts.unprobed, facts.port) == ("main", 8080)


def test_the_second_replica_of_an_autoscaled_workload_is_set_in_its_autoscaler() -> None:
    autoscaler = parsed(
        HorizontalPodAutoscaler, "{metadata: {name: cpu}, spec: {scaleTargetRef: {kind: Deployment, name: a}}}"
    )
    scaled, other = (
        workload_facts(parsed(Deployment, f"metadata: {{name: {name}}}"), (), [autoscaler]) for name in "ab"
    )
    assert second_replica(scaled) == "spec.minReplicas: 2 in the autoscaler cpu"
    assert second_replica(other) == "spec.replicas: 2"


def test_a_pods_facts_name_its_deployment_and_its_last_exit_but_no_output() -> None:
    facts = pod_facts(parsed(Pod, CRASHED))
    assert (facts.workload, facts.restarts, facts.exit_code) == ("shop/deployment/my-web", 2, 137)
    assert (facts.waiting, facts.ended) == ("CrashLoopBackOff", False)
    assert "hunter2" not in repr(facts)


@pytest.mark.timeout(30)
async def test_the_history_has_the_objects_of_the_namespace_and_their_changes(tmp_path: Path) -> None:
    shop, path = await Shop.create(), tmp_path / "history.jsonl"
    await shop.put("policy/v1", "PodDisruptionBudget", "all", spec={"minAvailable": "100%", "selector": SELECTOR})
    await shop.put("v1", "Service", "cart", spec={"selector": {"app": "web"}, "ports": [{"port": 80}]})
    scaled = {"maxReplicas": 3, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "db"}}
    await shop.put("autoscaling/v1", "HorizontalPodAutoscaler", "cpu", spec=scaled)
    with Recorder(path, Header("run", "/", "", []), shop.clock) as recorder:
        part = ObjectRecorder(shop.client, ["shop"], recorder, shop.clock, shop.rand)
        await part.start()
        began_ns = recorder.now_ns()
        uid = (await shop.pods())["cart-1"].metadata.uid
        killed = {"kind": "Pod", "namespace": "shop", "name": "cart-1", "uid": uid}
        message = "Container main failed liveness probe, will be restarted"
        await shop.put("v1", "Event", "killed", involvedObject=killed, reason="Killing", message=message)
        await shop.client.delete(Pod, "db-0", namespace="shop")
        await shop.client.delete(Service, "cart", namespace="shop")
        while not all(word in path.read_text() for word in ('"gone"', '"deleting":true', "liveness")):  # noqa: ASYNC110 - polls a file
            await asyncio.sleep(0.01)
        for task in part.tasks:
            task.cancel()
        await asyncio.gather(*part.tasks, return_exceptions=True)
    objects = Objects(load(path).objects)
    pods = {pod.name: pod for pod in objects.pods}
    assert "elsewhere" not in pods
    assert pods["cart-1"].last.killed_by == "liveness"
    assert [state.deleting for _, state in pods["db-0"].states] == [False, True]
    assert objects.has_service("shop/statefulset/db", began_ns)
    assert getattr(objects.workload("shop/statefulset/db", began_ns), "autoscaler", None) == "cpu"
    assert objects.workload("shop/pod/chaos-pair", began_ns) is not None
    assert getattr(objects.budget("shop/all", began_ns), "rule", None) == "minAvailable: 100%"


@pytest.mark.parametrize(("deleting", "second", "ended"), [(0, "running", 1), (1, "running", 0), (1, "terminated", 1)])
def test_a_deleted_pod_ends_with_its_last_container(deleting, second, ended) -> None:
    pod = Pod(status={"containerStatuses": [{"state": {"terminated": {}}}, {"state": {second: {}}}]})
    if deleting:
        pod.metadata.deletionTimestamp.seconds = 1
    assert pod_facts(pod).ended == ended
