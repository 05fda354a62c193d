"""Helpers that ``test_custom_resources`` shares with other test files."""

from __future__ import annotations

from typing import Any

from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.support import Cluster


def definition(**spec: Any) -> dict[str, Any]:
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": "ships.sea.example.com"},
        "spec": {
            "group": "sea.example.com",
            "scope": "Namespaced",
            "names": {"plural": "ships", "singular": "ship", "kind": "Ship", "shortNames": ["sh"]},
            "versions": [version()],
            **spec,
        },
    }


def version(name: str = "v1", **changed: Any) -> dict[str, Any]:
    return {
        "name": name,
        "served": True,
        "storage": True,
        "schema": {
            "openAPIV3Schema": {
                "type": "object",
                "properties": {
                    "spec": {
                        "type": "object",
                        "required": ["crew"],
                        "properties": {
                            "crew": {"type": "integer", "minimum": 1},
                            "home": {"type": "string", "default": "Kiel"},
                        },
                    },
                    "status": {"type": "object", "x-kubernetes-preserve-unknown-fields": True},
                },
            }
        },
        "subresources": {
            "status": {},
            "scale": {"specReplicasPath": ".spec.crew", "statusReplicasPath": ".status.crew"},
        },
        "additionalPrinterColumns": [{"name": "Crew", "type": "integer", "jsonPath": ".spec.crew"}],
        **changed,
    }


async def created(manifest: dict[str, Any]) -> api_pb2.Unstructured:
    from json import dumps

    cluster = await Cluster().start()
    answer = await cluster.api.apply(api_pb2.ApplyRequest(manifest=dumps(manifest).encode()))
    return answer.object.unstructured
