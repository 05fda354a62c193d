"""``qd store move`` under load, while processes are killed. The etcd has TLS and the user of the manual."""

from __future__ import annotations

import asyncio
import itertools
import os
import random
import socket
import subprocess
import time
from contextlib import AsyncExitStack, suppress

import grpc
import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.processes.options import split_address
from controlplane.base.rand import SystemRand
from controlplane.client import GrpcClient, OperatorClient
from controlplane.client.interface import AlreadyExistsError, ApiError, UnavailableError
from controlplane.client.shared import SharedInformers
from controlplane.external_etcd.keys import MOVE_KEY
from controlplane.kube.kinds import wrap
from controlplane.local import pods
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.pb.quarterdeck.v1.api_pb2_grpc import ResourcesStub
from controlplane.qd.local_cluster import etcdctl
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.replica.moving.saved import load_store
from tests.e2e.support import PATIENCE_S, QD, WEB, Qd, wait_until
from tests.integration.guarded_etcd import guarded_etcd

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1_800),
    pytest.mark.needs("etcd", "etcd-server"),
    pytest.mark.needs("etcdctl", "etcd-client"),
]

PORT_BASE = 15_600


class Site:
    def __init__(self, qd, etcd):
        self.qd, self.etcd, self.cluster = qd, etcd, LocalCluster.open(qd.root)

    def settled_on_etcd(self):
        """Wait until all replicas accept writes, and return whether they use etcd."""

        async def store_of(endpoint):
            async with (
                asyncio.timeout(2 * PATIENCE_S),
                OperatorClient(endpoint, credentials=self.cluster.credentials()) as replica,
            ):
                while True:
                    with suppress(ApiError):
                        status = await replica.status()
                        if status.ready and all(one.cause != "store_moving" for one in status.findings):
                            return bool(status.store_members)
                    await asyncio.sleep(0.1)

        for _ in range(2):  # the first replica may have answered before it was asked to take part
            stores = {asyncio.run(store_of(one)) for one in self.cluster.spec.endpoints}
        assert len(stores) == 1
        return stores.pop()

    def next_move(self):
        return ["store", "move", *(["embedded"] if self.settled_on_etcd() else [*self.etcd.options(), "--overwrite"])]

    def create_and_delete(self, request_id):
        """Send a write that would succeed each time, but for its request id. Return whether it was applied."""
        self.settled_on_etcd()
        tls, once = self.cluster.pki.admin, ConfigMap(metadata={"name": "once", "namespace": "default"})
        credentials = grpc.ssl_channel_credentials(*(one.read_bytes() for one in (tls.ca, tls.key, tls.cert)))
        with grpc.secure_channel(self.cluster.spec.endpoints[0], credentials) as channel:
            stub = ResourcesStub(channel)
            try:
                stub.Create(api_pb2.CreateRequest(object=wrap(once), options={"request_id": request_id}))
            except grpc.RpcError as error:
                if ("qd-outcome", "unknown") not in error.trailing_metadata():
                    raise
                return False
            stub.Delete(api_pb2.DeleteRequest(resource="configmaps", namespace="default", name="once"))
        return True

    def interrupt_move(self, chance):
        victims = chance.choice([["command"], ["r1"], ["r2"], ["r1", "r3"], ["r1", "r2", "r3"], ["etcd"]])
        steps, delay_s, words = (
            chance.randint(1, 3),
            chance.choice([0, 0.02, 0.2, 1]) * chance.random(),
            self.next_move(),
        )
        with subprocess.Popen([QD, *words], env=self.qd.environment, stderr=subprocess.PIPE, text=True) as command:
            said = [command.stderr.readline() for _ in range(steps)]
            time.sleep(delay_s)
            for name in victims:
                {"command": command.kill, "etcd": self.etcd.kill}.get(name, lambda name=name: self.cluster.kill(name))()
            for name in set(victims) - {"command"}:
                self.etcd.start() if name == "etcd" else self.cluster.start(name)
            said.append(command.communicate()[1])
        has_moved = self.next_move() != words
        print(f"killed {victims} {delay_s:.2f} s after step {steps} to {words[2][:4]}: {has_moved=}")  # noqa: T201
        assert "are ready" in said[0]
        assert victims == ["command"] or has_moved == (command.returncode == 0), said


@pytest.fixture
def site(tmp_path):
    qd = Qd(tmp_path)
    with guarded_etcd(tmp_path) as etcd:
        try:
            qd.ok("local", "up", "--store=embedded", "--nodes=1", f"--port-base={PORT_BASE}", f"--apply={WEB}")
            yield Site(qd, etcd)
        finally:
            qd.clean_up()


async def under_load(site, work):
    """Write through each replica, and read each write back from the next one. An informer must end with all of them."""
    acknowledged, names, cluster = set(), (f"written-{number}" for number in itertools.count()), site.cluster
    before = pods.running(cluster.node_dir("node-1"))

    async def write(writer, reader):
        newest = 0
        while True:
            await asyncio.sleep(0.03)
            with suppress(UnavailableError, AlreadyExistsError):
                meta = (await writer.create(ConfigMap(metadata={"name": next(names), "namespace": "default"}))).metadata
                acknowledged.add(meta.name)
                assert int(meta.resourceVersion) > newest
                newest = int(meta.resourceVersion)
                await reader.get(ConfigMap, meta.name, namespace="default")

    async with AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        clients = [
            await stack.enter_async_context(GrpcClient([one], credentials=cluster.credentials()))
            for one in cluster.spec.endpoints
        ]
        informers = SharedInformers(clients[0], clock=SystemClock(), rand=SystemRand())
        cache, informing = informers.of(ConfigMap), group.create_task(informers.run())
        writers = [group.create_task(write(clients[number - 1], one)) for number, one in enumerate(clients)]
        await asyncio.to_thread(work)
        for writer in writers:
            writer.cancel()
        assert len(acknowledged) > 10
        for client in clients:
            assert acknowledged <= {one.metadata.name for one in (await client.list(ConfigMap)).items}
        async with asyncio.timeout(PATIENCE_S):
            while not acknowledged <= {one.metadata.name for one in cache.list()}:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        informing.cancel()
    print(f"{len(acknowledged)} acknowledged writes")  # noqa: T201
    assert len(before) == 6
    assert pods.running(cluster.node_dir("node-1")) == before


async def test_a_cluster_moves_to_etcd_and_back_without_a_lost_write_or_a_restarted_pod(site):
    def work():
        assert site.create_and_delete(b"1" * 16)
        assert "the cluster uses etcd" in site.qd.ok(*site.next_move()).stderr
        assert not site.create_and_delete(b"1" * 16)
        assert site.create_and_delete(b"2" * 16)
        assert "the cluster uses the built-in store" in site.qd.ok(*site.next_move()).stderr
        assert not site.create_and_delete(b"1" * 16)
        assert not site.create_and_delete(b"2" * 16)
        assert site.create_and_delete(b"3" * 16)

    await under_load(site, work)
    assert list(site.cluster.replica_dir("r1").glob("before-move-*/wal"))
    assert site.etcd.etcdctl("get", "--keys-only", "/registry/deployments/default/web")


async def test_a_killed_move_leaves_the_cluster_on_exactly_one_store(site):
    chance = random.Random(os.environ.get("QD_MOVE_SEED", "1"))

    def work():
        for _ in range(int(os.environ.get("QD_MOVES", "8"))):
            site.interrupt_move(chance)
        site.qd.ok(*site.next_move())

    await under_load(site, work)


def test_a_replica_returns_after_its_death_has_ended_a_move_away_from_etcd(site):
    """Regression: its start waited for a read, and the read waited for a task that began only after the start."""
    site.qd.ok(*site.next_move())
    with subprocess.Popen([QD, *site.next_move()], env=site.qd.environment, stderr=subprocess.DEVNULL) as command:
        wait_until(lambda: load_store(site.cluster.replica_dir("r3")).HasField("move"), PATIENCE_S)
        site.cluster.kill("r3")
        wait_until(lambda: not site.etcd.etcdctl("get", MOVE_KEY.decode()), PATIENCE_S)
        site.cluster.start("r3")
    assert site.settled_on_etcd() == (command.returncode != 0)


def test_a_move_that_could_lose_data_is_refused(site):
    def refusal(*words):
        done = site.qd.run("store", "move", *words)
        assert (done.returncode, "nothing was changed" in done.stderr) == (1, True)
        return done.stderr

    to_etcd, cluster = site.etcd.options(), site.cluster
    site.etcd.etcdctl("put", "/registry/pods/default/theirs", "x")
    assert "keys of another cluster" in refusal(*to_etcd, "--overwrite")
    site.etcd.etcdctl("del", "--prefix", "/registry/")
    etcdctl.run(*etcdctl.flags(cluster.spec.endpoints[0], tls=cluster.pki.admin), "put", "/mine", "x")
    assert "--leave-other-keys" in refusal(*to_etcd)
    to_etcd.append("--leave-other-keys")
    site.qd.ok("store", "move", *to_etcd, "--dry-run")
    assert not site.etcd.etcdctl("get", "--prefix", "/")
    site.qd.ok("store", "move", *to_etcd)
    kept = cluster.root / "before-restore-1"
    kept.mkdir()
    assert "first go back" in site.qd.run("snapshot", "restore", str(kept), "--yes").stderr
    with socket.create_server(split_address(cluster.replica("r2").peer)):
        assert "needs the peer address" in refusal("embedded")
    site.qd.ok("store", "move", "embedded", "--dry-run")  # r1 and r3 still wait for r2 on their peer ports
    cluster.stop("r3")
    assert "qd member remove r3" in refusal("embedded")
    site.qd.ok("member", "remove", "r3")
    site.qd.ok("store", "move", "embedded")
    assert "--overwrite" in refusal(*to_etcd)
