"""Manifests for the tests of ``qd chaos app``."""

from __future__ import annotations

from typing import Any

from chaos.app.manifests import Application, Manifest, application_of
from chaos.workload.application import container, manifest, replicated


def workload(name: str, kind: str = "Deployment", namespace: str = "shop", probe: str = "", **spec: Any) -> Manifest:
    fields: dict[str, Any] = {"ports": [{"name": "http", "containerPort": 8080}]}
    if probe:
        fields["readinessProbe"] = {"httpGet": {"path": probe, "port": "http"}}
    return manifest(kind, name, replicated(name, 2, {"containers": [container("serve", **fields)]}) | spec, namespace)


def service(name: str, *ports: dict[str, Any], namespace: str = "shop") -> Manifest:
    return manifest("Service", name, {"selector": {"app": name}, "ports": list(ports)}, namespace)


def ingress(host: str, **paths: str) -> Manifest:
    """Return an Ingress. ``paths`` has the path of each Service."""
    listed = [
        {"path": path, "pathType": "Prefix", "backend": {"service": {"name": name, "port": {"number": 80}}}}
        for name, path in paths.items()
    ]
    return manifest("Ingress", "shop", {"rules": [{"host": host, "http": {"paths": listed}}]}, "shop")


def app(*objects: Manifest) -> Application:
    return application_of([("shop.yaml", one) for one in objects], "default")
