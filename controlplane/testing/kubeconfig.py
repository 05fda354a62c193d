"""The kubeconfig of a cluster in a test."""

from __future__ import annotations

from controlplane.kube.encoding.documents import dump_yaml

__all__ = ["kubeconfig_text"]


def kubeconfig_text(url: str, namespace: str = "") -> str:
    name = "quarterdeck"
    context = {"cluster": name, "user": name} | ({"namespace": namespace} if namespace else {})
    return dump_yaml(
        {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": name, "cluster": {"server": url}}],
            "users": [{"name": name, "user": {}}],
            "contexts": [{"name": name, "context": context}],
            "current-context": name,
        }
    )
