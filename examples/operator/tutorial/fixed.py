"""The operator of faulty.py, corrected: its handler can run any number of times."""

import kopf
import kubernetes
from children import config_map, deployment

APPLY = {"field_manager": "pages", "force": True, "_content_type": "application/apply-patch+yaml"}


@kopf.on.startup()
def connect(**_: object) -> None:
    kubernetes.config.load_kube_config()


@kopf.on.create("example.com", "v1", "pages", backoff=1)
@kopf.on.update("example.com", "v1", "pages", backoff=1)
def apply(name: str, namespace: str, spec: kopf.Spec, **_: object) -> None:
    kubernetes.client.CoreV1Api().patch_namespaced_config_map(name, namespace, config_map(name, spec), **APPLY)
    kubernetes.client.AppsV1Api().patch_namespaced_deployment(name, namespace, deployment(name, spec), **APPLY)
