"""Runs an earlier version that stores objects at its own keys, and keeps its snapshot.

Usage: ``python -m tests.golden.make_objects COMMIT``

Nodes, Services and Endpoints had other keys than in Kubernetes until ``controlplane.api.stored.relocation`` moved them.
The libraries of that version must be installed.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Any

from controlplane.client import ApiError, GrpcClient, OperatorClient
from controlplane.qd.local_cluster.cluster import FOLDER, LocalCluster
from controlplane.qd.local_cluster.spec import plan

INTO = Path(__file__).parent / "objects"
PORT_BASE = 13_100
_PORTS = {"ports": [{"name": "http", "port": 80}]}
#: The names of two namespaces also occur in other keys.
MANIFESTS = [
    *({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}} for name in ("endpoints", "specs")),
    *(
        {"apiVersion": "v1", "kind": "Node", "metadata": {"name": f"node-{n}", "labels": {"zone": f"z{n}"}}}
        for n in (1, 2, 3)
    ),
    *(
        {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web", "namespace": namespace}, "spec": _PORTS}
        for namespace in ("default", "endpoints", "specs")
    ),
    {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": "open", "namespace": "default"},
        "spec": {"type": "NodePort", "ports": [{"port": 80, "nodePort": 30080}]},
    },
]


async def make(commit: str, manifests: list[dict[str, Any]], into: Path) -> None:
    """Apply manifests to a replica of a commit, and save its snapshot in the folder ``into``."""
    with tempfile.TemporaryDirectory(prefix="quarterdeck-golden-") as folder:
        source = Path(folder) / "source"
        archive = Path(folder) / "source.tar"
        repository = Path(__file__).parents[2]
        command = ["git", "-C", str(repository), "archive", "--format=tar", "-o", str(archive), commit]
        await asyncio.to_thread(subprocess.run, command, check=True)
        with tarfile.open(archive) as tree:
            tree.extractall(source, filter="data")
        cluster = LocalCluster.create(Path(folder) / FOLDER, plan(replicas=1, nodes=0, port_base=PORT_BASE))
        cluster.sources["r1"] = source
        cluster.start("r1")
        try:
            endpoint = cluster.spec.endpoints[0]
            async with OperatorClient(endpoint) as operator:
                await _ready(operator)
                client = GrpcClient([endpoint])
                for manifest in manifests:
                    await _apply(client, manifest)
                await client.close()
                with (into / f"{commit}.snapshot").open("wb") as file:
                    async for chunk in operator.snapshot():
                        file.write(chunk.data)
        finally:
            await asyncio.to_thread(cluster.down)


async def _apply(client: GrpcClient, manifest: dict[str, Any]) -> None:
    """Apply a manifest. A custom kind is served a moment after its definition is stored."""
    for _ in range(100):
        try:
            await client.apply(manifest, dry_run=True)
            break
        except ApiError as error:
            if "no matches for kind" not in error.message:
                raise
        await asyncio.sleep(0.1)
    await client.apply(manifest)


async def _ready(operator: OperatorClient) -> None:
    async with asyncio.timeout(30):
        while True:
            try:
                if (await operator.status()).ready:
                    return
            except ApiError:
                pass  # the replica is still starting
            await asyncio.sleep(0.1)


if __name__ == "__main__":
    asyncio.run(make(sys.argv[1], MANIFESTS, INTO))
