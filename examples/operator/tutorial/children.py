"""The objects that serve a Page. The Page owns them, so they are deleted with it."""

import kopf


def config_map(name: str, spec: kopf.Spec) -> dict:
    made = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"index.html": spec["text"]}}
    kopf.adopt(made)
    return made


def deployment(name: str, spec: kopf.Spec) -> dict:
    labels = {"page": name}
    mount = {"name": "page", "mountPath": "/usr/share/nginx/html"}
    pod = {
        "containers": [{"name": "web", "image": "nginx:1.27", "volumeMounts": [mount]}],
        "volumes": [{"name": "page", "configMap": {"name": name}}],
    }
    template = {"metadata": {"labels": labels}, "spec": pod}
    made = {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": name},
        "spec": {"replicas": spec["replicas"], "selector": {"matchLabels": labels}, "template": template},
    }
    kopf.adopt(made)
    return made
