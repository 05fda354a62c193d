"""The facts that the load part ``objects`` takes from the API's objects."""

from __future__ import annotations

from typing import Any

import yaml
from google.protobuf.message import Message

from chaos.workload.objects import pod_facts, workload_facts
from controlplane.kube.encoding.jsonpb import MessageReader
from controlplane.pb.k8s.apps_v1_pb2 import StatefulSet
from controlplane.pb.k8s.core_v1_pb2 import Pod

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


def test_a_pods_facts_name_its_deployment_and_its_last_exit_but_no_output() -> None:
    facts = pod_facts(parsed(Pod, CRASHED))
    assert (facts.workload, facts.restarts, facts.exit_code) == ("shop/deployment/my-web", 2, 137)
    assert (facts.waiting, facts.ended) == ("CrashLoopBackOff", False)
    assert "hunter2" not in repr(facts)
