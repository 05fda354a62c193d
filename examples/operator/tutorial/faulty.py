"""An operator that passes every ordinary test, and has a bug. docs/tutorials/find-an-operator-bug.md finds it."""

import kopf
import kubernetes
from children import config_map, deployment


@kopf.on.startup()
def connect(**_: object) -> None:
    kubernetes.config.load_kube_config()


@kopf.on.create("example.com", "v1", "pages", backoff=1)
def create(name: str, namespace: str, spec: kopf.Spec, **_: object) -> None:
    kubernetes.client.CoreV1Api().create_namespaced_config_map(namespace, config_map(name, spec))
    kubernetes.client.AppsV1Api().create_namespaced_deployment(namespace, deployment(name, spec))


@kopf.on.update("example.com", "v1", "pages", backoff=1)
def update(name: str, namespace: str, spec: kopf.Spec, **_: object) -> None:
    kubernetes.client.CoreV1Api().patch_namespaced_config_map(name, namespace, config_map(name, spec))
    kubernetes.client.AppsV1Api().patch_namespaced_deployment(name, namespace, deployment(name, spec))
