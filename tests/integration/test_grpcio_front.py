"""A real replica with ``--grpc-front grpcio`` serves qd, an agent, etcdctl and our clients, with and without TLS."""

from __future__ import annotations

import asyncio
import subprocess

import psutil
import pytest

from controlplane.client import GrpcClient, NotFoundError, WatchType
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import plan
from tests.e2e.support import PATIENCE_S, WEB, Qd

pytestmark = pytest.mark.needs("etcdctl", "etcd-client")


class GrpcioCluster(LocalCluster):
    def argv(self, name):
        return [*super().argv(name), *(["--grpc-front", "grpcio"] if name == "r1" else [])]


async def use_the_api(cluster):
    async with (
        asyncio.timeout(PATIENCE_S),
        GrpcClient(cluster.spec.endpoints, credentials=cluster.credentials()) as client,
    ):
        large = ConfigMap(metadata=ObjectMeta(name="large", namespace="default"), data={"text": 900_000 * "x"})
        version = (await client.create(large)).metadata.resourceVersion
        async with client.watch(ConfigMap, field_selector="metadata.name=large", resource_version=version) as events:
            await client.delete(ConfigMap, "large", namespace="default")
            event = await anext(one async for one in events if one.type is not WatchType.BOOKMARK)
        assert (event.type, event.object.data) == (WatchType.DELETED, large.data)
        with pytest.raises(NotFoundError):
            await client.get(ConfigMap, "large", namespace="default")


@pytest.mark.parametrize("tls", [True, False], ids=["tls", "plain"])
def test_clients_work_with_a_replica_that_serves_through_grpcio(tmp_path, tls):
    qd = Qd(tmp_path)
    spec = plan(replicas=1, nodes=1, port_base=22_000, tls=tls)
    cluster = GrpcioCluster.create(qd.root, spec)

    def etcdctl(*words):
        admin = cluster.pki.admin if tls else None
        files = [f"--cacert={admin.ca}", f"--cert={admin.cert}", f"--key={admin.key}"] if admin else []
        command = ["etcdctl", f"--endpoints={spec.endpoints[0]}", "--dial-timeout=60s", "--command-timeout=60s", *files]
        return subprocess.check_output([*command, *words], text=True, timeout=PATIENCE_S)

    try:
        cluster.prepare()
        for name in cluster.names:
            cluster.start(name)
        asyncio.run(qd.members().whole())
        assert "grpcio" in psutil.Process(qd.members().pid("r1")).cmdline()
        (tmp_path / "web.yaml").write_text(WEB.read_text().replace("replicas: 6", "replicas: 1"))
        qd.ok("apply", "-f", "web.yaml")
        qd.ok("rollout", "status", "deployment/web")
        asyncio.run(use_the_api(cluster))
        lease = etcdctl("lease", "grant", "600").split()[1]
        etcdctl("put", "greeting", "ahoy", f"--lease={lease}")
        assert "keepalived" in etcdctl("lease", "keep-alive", "--once", lease)
        assert etcdctl("get", "greeting").split() == ["greeting", "ahoy"]
        etcdctl("snapshot", "save", str(tmp_path / "etcd.db"))
        qd.ok("snapshot", "save", "saved")
        assert cluster.down() == [], "these processes had to be killed"
    finally:
        cluster.down()
        cluster.destroy()
