"""A namespace in a cluster with real controllers and simulated containers, and the commands that restore it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import yaml
from click.testing import CliRunner, Result

from controlplane.api.codec import to_dict
from controlplane.api.kinds import BUILT_IN
from controlplane.client import GrpcClient
from controlplane.kube.kinds import KindInfo
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from controlplane.qd.cli.main import cli
from controlplane.recovery.objects.plan import find_live
from controlplane.recovery.resources import ObjectId, object_of
from controlplane.testing.cluster import Cluster
from tests.e2e.support import PATIENCE_S, wait_until

_KINDS = {kind.kind: KindInfo.of(kind) for kind in BUILT_IN if not kind.stored_version}
CONTAINERS = "containers: [{name: main, image: app}]"


class Application:
    """Fields are given in the flow style of YAML. ``Db`` is a custom kind."""

    def __init__(self, cluster: Cluster, namespace: str, folder: Path) -> None:
        self.cluster, self.namespace, self.file = cluster, namespace, folder / "saved.qdsnap"
        self.group = f"{namespace}.example.com"
        db = KindInfo(Unstructured, "Db", f"{self.group}/v1", f"dbs.v1.{self.group}", "unstructured", True)
        self._kinds = {**_KINDS, "Db": db}
        self.add("Namespace", namespace)
        self.wait(lambda: self.get("ServiceAccount", "default"))

    def call(self, work: Callable[[GrpcClient], Awaitable[Any]]) -> Any:
        async def run() -> Any:
            async with GrpcClient([self.cluster.endpoint]) as client:
                return await work(client)

        return asyncio.run(run())

    def wait(self, holds: Callable[[], Any]) -> None:
        wait_until(holds, PATIENCE_S)

    def _scope(self, kind: str) -> str:
        return self.namespace if self._kinds[kind].namespaced else ""

    def add(self, kind: str, name: str, fields: str = "", *, owner: Any = None, **meta: Any) -> Any:
        if owner is not None:
            names = {key: owner[key] for key in ("apiVersion", "kind")}
            identity = {key: owner["metadata"][key] for key in ("name", "uid")}
            meta["ownerReferences"] = [{**names, **identity, "controller": True}]
        meta = {"name": name, "namespace": self._scope(kind), **meta}
        head = {"apiVersion": self._kinds[kind].api_version, "kind": kind, "metadata": meta}
        obj = object_of(head | yaml.safe_load(f"{{{fields}}}"))[1]
        return to_dict(self.call(lambda client: client.create(obj)))

    def define_db(self, subresources: str = "status: {}") -> None:
        schema = "{openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}"
        version = f"{{name: v1, served: true, storage: true, schema: {schema}, subresources: {{{subresources}}}}}"
        spec = f"{{group: {self.group}, scope: Namespaced, names: {{kind: Db, plural: dbs}}, versions: [{version}]}}"
        self.add("CustomResourceDefinition", f"dbs.{self.group}", f"spec: {spec}")
        self.wait(lambda: self.run("get", f"dbs.{self.group}").exit_code == 0)

    def get(self, kind: str, name: str) -> Any:
        found = self.call(lambda client: find_live(client, ObjectId(kind, self._scope(kind), name), self._kinds[kind]))
        return found and to_dict(found)

    def status(self, kind: str, name: str) -> Any:
        return self.get(kind, name).get("status", {})

    def all(self, kind: str) -> list[Any]:
        page = self.call(lambda client: client.list(self._kinds[kind].as_type, namespace=self._scope(kind)))
        return [to_dict(one) for one in page.items]

    def patch(self, kind: str, name: str, fields: str, subresource: str = "") -> None:
        words = self._kinds[kind].as_type, name, yaml.safe_load(f"{{{fields}}}")
        self.call(lambda client: client.patch(*words, namespace=self._scope(kind), subresource=subresource))

    def delete(self, kind: str, name: str) -> None:
        self.call(lambda client: client.delete(self._kinds[kind].as_type, name, namespace=self._scope(kind)))
        self.wait(lambda: self.get(kind, name) is None)

    def run(self, *words: str) -> Result:
        return CliRunner().invoke(cli, ["--endpoints", self.cluster.endpoint, *words], catch_exceptions=False)

    def qd(self, *words: str, code: int = 0) -> str:
        result = self.run(*words)
        assert result.exit_code == code, result.output
        return result.output

    def save(self) -> None:
        self.qd("snapshot", "save", str(self.file))

    def save_and_lose(self) -> None:
        self.save()
        self.delete("Namespace", self.namespace)

    def restore(self, *words: str, code: int = 0) -> str:
        return self.qd("snapshot", "restore", str(self.file), "-n", self.namespace, *words, code=code)

    def undo(self, *words: str, code: int = 0) -> str:
        return self.qd("backup", "undo", "-n", self.namespace, "--yes", *words, code=code)

    def add_bound_claim(self, policy: str = "Retain", owner: Any = None) -> None:
        """Add the claim ``data``, and a static volume with the name of the namespace."""
        both = f"storageClassName: {self.namespace}, accessModes: [ReadWriteOnce]"
        volume = f"capacity: {{storage: 1Mi}}, hostPath: {{path: /data}}, persistentVolumeReclaimPolicy: {policy}"
        self.add("PersistentVolume", self.namespace, f"spec: {{{both}, {volume}}}")
        size = "resources: {requests: {storage: 1Mi}}"
        self.add("PersistentVolumeClaim", "data", f"spec: {{{both}, {size}}}", owner=owner)
        self.wait(lambda: self.status("PersistentVolumeClaim", "data")["phase"] == "Bound")


def owner_uids(obj: Any) -> list[str]:
    return [one["uid"] for one in obj["metadata"].get("ownerReferences", ())]
