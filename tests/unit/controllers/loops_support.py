"""Helpers that ``test_loops`` shares with other test files."""

from __future__ import annotations

from controlplane.pb.k8s.core_v1_pb2 import Service


def service() -> Service:
    made = Service()
    made.metadata.name, made.metadata.namespace = "web", "default"
    made.spec.selector["app"] = "web"
    made.spec.ports.add(name="http", port=80).targetPort.intVal = 8080
    return made
