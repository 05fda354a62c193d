"""Helpers that ``test_conversion`` shares with other test files."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from typing import Any

from controlplane.api.extensions.custom_resources import kinds_of
from controlplane.api.extensions.webhook_client import WebhookEndpoint, WebhookError
from controlplane.kube.encoding.unstructured import to_values
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.support import Cluster

Json = dict[str, Any]
GROUP = "sea.example.com"
V1, V2 = f"things.v1.{GROUP}", f"things.v2.{GROUP}"
TEXT = {"type": "string"}
WEBHOOK = {"conversionReviewVersions": ["v1"], "clientConfig": {"url": "https://converter.test/convert"}}


def version(name: str, storage: str, **spec: Json) -> Json:
    status = {"type": "object", "properties": {f"state{name.upper()}": TEXT}}
    properties = {"spec": {"type": "object", "properties": spec}, "status": status}
    return {
        "name": name,
        "served": True,
        "storage": name == storage,
        "schema": {"openAPIV3Schema": {"type": "object", "properties": properties}},
        "subresources": {"status": {}},
        "selectableFields": [{"jsonPath": f".spec.{next(iter(spec))}"}],
    }


def definition(storage: str = "v1", *, v1: Json | None = None, v2: Json | None = None, **spec: Any) -> Json:
    """``v1`` and ``v2`` are further fields in the specs of these versions."""
    versions = [
        version("v1", storage, hostPort=TEXT, **(v1 or {})),
        version("v2", storage, host=TEXT, port=TEXT, **(v2 or {})),
    ]
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"things.{GROUP}"},
        "spec": {
            "group": GROUP,
            "scope": "Namespaced",
            "names": {"plural": "things", "kind": "Thing"},
            "versions": versions,
            "conversion": {"strategy": "Webhook", "webhook": WEBHOOK},
            **spec,
        },
    }


def thing(name: str, meta: Json | None = None, **spec: str) -> Json:
    api_version = f"{GROUP}/{'v1' if 'hostPort' in spec else 'v2'}"
    return {"apiVersion": api_version, "kind": "Thing", "metadata": {"name": name, **(meta or {})}, "spec": spec}


def converted(obj: Json, api_version: str) -> Json:
    spec, to_v2 = dict(obj["spec"]), api_version.endswith("v2")
    if to_v2:
        spec["host"], spec["port"] = spec.pop("hostPort").split(":")
    else:
        spec["hostPort"] = f"{spec.pop('host')}:{spec.pop('port')}"
    status = {"stateV2" if to_v2 else "stateV1": state for state in obj.get("status", {}).values()}
    return {**obj, "apiVersion": api_version, "spec": spec, **({"status": status} if status else {})}


class Things:
    """A cluster with the definition and its webhook.

    Attributes:
        calls: the names of the objects in each call.
        spoil: changes the webhook's answer.
        admit: the admission webhook.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.calls: list[list[str]] = []
        self.is_down = False
        self.spoil: Callable[[Json], object] = lambda review: None
        self.admit: Callable[[Json], Json] = lambda request: {"allowed": True}
        self.called, self.go_on = asyncio.Event(), asyncio.Event()
        self.go_on.set()
        cluster.api.admission.connect(self._call)

    async def _call(self, endpoint: WebhookEndpoint, body: bytes) -> bytes:
        review = json.loads(body)
        request = review.pop("request")
        if review["kind"] == "AdmissionReview":
            return json.dumps({**review, "response": {"uid": request["uid"], **self.admit(request)}}).encode()
        self.calls.append([one["metadata"]["name"] for one in request["objects"]])
        self.called.set()
        await self.go_on.wait()
        if self.is_down:
            raise WebhookError(f'Post "{endpoint.address}": connection refused')
        objects = [converted(one, request["desiredAPIVersion"]) for one in request["objects"]]
        review["response"] = {"uid": request["uid"], "result": {"status": "Success"}, "convertedObjects": objects}
        self.spoil(review)
        return json.dumps(review).encode()

    async def define(self, manifest: Json) -> None:
        made = await self.cluster.apply(manifest)
        self.cluster.api.served_kinds.set_custom(kinds_of(made.object.unstructured))

    async def read(self, resource: str, name: str = "a") -> Json:
        return to_values(await self.cluster.get(resource, name))

    async def stored(self, name: str = "a") -> Json:
        found = await self.cluster.kv.range(RangeRequest(key=f"/registry/{GROUP}/things/default/{name}".encode()))
        values: Json = json.loads(found.kvs[0].value)
        return values

    async def apply_server_side(self, manifest: Json, manager: str, *, force: bool = False) -> Json:
        request = api_pb2.PatchRequest(
            resource=V1 if manifest["apiVersion"].endswith("v1") else V2,
            namespace="default",
            name=manifest["metadata"]["name"],
            type=api_pb2.PatchRequest.APPLY,
            patch=json.dumps(manifest).encode(),
            options=api_pb2.WriteOptions(field_manager=manager),
            force=force,
        )
        return to_values((await self.cluster.api.patch(request)).unstructured)
