"""Stock clients during a restore: they are told of it through each API, and keep working."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import subprocess
import tempfile
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from controlplane.client import EtcdClient, ExpiredError, GrpcClient
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap
from controlplane.qd.local_cluster.etcd_restore import save_store
from controlplane.store.restores import RESTORED_TEXT, RESTORES_KEY
from tests.clients import suites
from tests.e2e.support import PATIENCE_S, Qd, cluster_up, wait_until
from tests.go_programs import built

pytestmark = pytest.mark.timeout(400)

PORT_BASE = 19_500


def raw(qd: Qd, path: str) -> Any:
    command = ["kubectl", "--kubeconfig", str(qd.root / "kubeconfig"), "get", "--raw", path]
    return json.loads(subprocess.run(command, capture_output=True, check=True, timeout=PATIENCE_S).stdout)


async def assert_told(qd: Qd, count: int, seen: int) -> None:
    """Check the count, and the end of a watch that resumes after the revision ``seen``, through each API."""
    cluster = qd.members().cluster
    record = raw(qd, "/restores")
    assert record["count"] == count
    assert seen < record["revision"] <= int(raw(qd, "/api/v1/configmaps")["metadata"]["resourceVersion"])
    status = raw(qd, f"/api/v1/configmaps?watch=true&resourceVersion={seen}")["object"]
    assert (status["code"], status["reason"], status["details"]["causes"][0]["reason"]) == (410, "Expired", "Restored")
    async with GrpcClient(cluster.spec.endpoints, credentials=cluster.credentials()) as api:
        assert (await api.restores()).count == count
        with pytest.raises(ExpiredError) as caught:
            async with api.watch(ConfigMap, resource_version=str(seen)) as events:
                await anext(events)
        assert [cause.reason for cause in caught.value.causes] == ["Restored"]
    async with EtcdClient(cluster.spec.endpoints, credentials=cluster.credentials()) as etcd:
        stored = await etcd.get(RESTORES_KEY)
        assert stored is not None
        assert json.loads(stored.value) == record
        async with etcd.watch(b"/registry/configmaps/", start_revision=seen + 1) as responses:
            end = await anext(one async for one in responses if one.canceled)
        assert end.compact_revision > seen
        assert end.cancel_reason.startswith(f"{RESTORED_TEXT} (restore {count})")


@pytest.mark.needs("kubectl", "kubernetes-client")
@pytest.mark.parametrize(
    ("store", "is_running"),
    [
        ("embedded", True),
        pytest.param("embedded", False, marks=pytest.mark.long),
        pytest.param("etcd", False, marks=[pytest.mark.long, pytest.mark.needs("etcd", "etcd-server")]),
    ],
)
async def test_each_api_names_and_counts_the_restores(tmp_path: Path, store: str, is_running: bool) -> None:
    options = ("--replicas", "1", "--nodes", "0", "--store", store, "--port-base", str(PORT_BASE))
    with cluster_up(tmp_path, *options) as qd:
        assert raw(qd, "/restores") == {"count": 0, "revision": 0}
        if store == "etcd":
            save_store(qd.members().cluster, tmp_path / "saved")
        else:
            qd.ok("snapshot", "save", "saved")
        for count in (1, 2):
            seen = int(raw(qd, "/api/v1/configmaps")["metadata"]["resourceVersion"])
            if not is_running:
                qd.ok("local", "down")
            qd.ok("snapshot", "restore", "saved", "--yes", "--force")
            await assert_told(qd, count, seen)


def set_value(qd: Qd, name: str, value: str) -> None:
    metadata = {"name": name, "labels": {"test": "restore"}}
    manifest = qd.folder / "map.json"
    manifest.write_text(
        json.dumps({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"value": value}})
    )
    qd.ok("apply", "-f", str(manifest))


@pytest.mark.long
@pytest.mark.needs("go", "golang-go")
def test_an_informer_of_client_go_follows_a_restore_and_its_watch_names_the_cause(tmp_path: Path) -> None:
    program = built("restored_informer", tmp_path)
    output = tmp_path / "output"

    def wait_for_cache(content: str) -> None:
        def shown() -> list[str]:
            return [line for line in output.read_text().splitlines() if line.startswith("cache")]

        wait_until(lambda: shown()[-1:] == [f"cache {content}"], PATIENCE_S)

    with cluster_up(tmp_path, "--nodes", "0", "--port-base", str(PORT_BASE)) as qd:
        set_value(qd, "changed", "old")
        set_value(qd, "deleted", "old")
        qd.ok("snapshot", "save", "saved")
        command = [program, qd.root / "kubeconfig"]
        with output.open("w") as file, subprocess.Popen(command, stdin=subprocess.PIPE, stdout=file):
            set_value(qd, "changed", "new")
            set_value(qd, "created", "new")
            qd.ok("delete", "configmap", "deleted")
            wait_for_cache("changed=new created=new")
            qd.ok("snapshot", "restore", "saved", "--yes")
            wait_for_cache("changed=old deleted=old")
            set_value(qd, "later", "new")
            wait_for_cache("changed=old deleted=old later=new")
    assert "ended true true" in output.read_text().splitlines()


@pytest.mark.long
async def test_patroni_accepts_no_former_value_from_a_replica_that_has_missed_an_election(tmp_path: Path) -> None:
    """Regression: a replica answered with its newest term while it still applied the entries of the term before."""
    python = suites.prepare(suites.WORK)
    with cluster_up(tmp_path, "--nodes", "0", "--no-tls", "--port-base", str(PORT_BASE)) as qd:
        members = qd.members()
        first = await members.leader()
        behind, second = (name for name in members.endpoints if name != first)
        async with EtcdClient([members.endpoints[behind]]) as etcd:
            await etcd.put(b"leader", b"former")
        http = {replica.name: replica.metrics for replica in members.cluster.spec.replicas}
        script = Path(suites.__file__).with_name("patroni_reader.py")
        command = (python, "-I", script, "leader", "present", http[second], http[behind])
        reader = await asyncio.create_subprocess_exec(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert await reader.stdout.readline() == b"connected\n"
        members.signal(behind, signal.SIGSTOP)
        async with EtcdClient([members.endpoints[first]]) as etcd:
            for _ in range(100):
                await etcd.put(b"backlog", os.urandom(200_000))
            await etcd.put(b"leader", b"present")
        qd.ok("--endpoints", members.endpoints[first], "leader", "move", second)
        reader.stdin.write(b"\n")
        assert await reader.stdout.readline() == b"ready\n"
        members.signal(behind, signal.SIGCONT)
        answers = (await reader.communicate())[0].decode().split()
    assert answers[-1] == "present"
    assert set(answers[:-1]) == {"refused"}


class Patroni:
    """One member of a PostgreSQL cluster, which keeps its leader key in Quarterdeck's etcd API."""

    def __init__(self, number: int, folder: Path) -> None:
        self.name = f"pg{number}"
        self._api = f"127.0.0.1:{PORT_BASE + 90 + number}"
        self._data = folder / self.name
        self._config = folder / f"{self.name}.yaml"
        database = f"127.0.0.1:{PORT_BASE + 95 + number}"
        users = {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}}
        shared = {"ttl": 20, "loop_wait": 1, "retry_timeout": 3, "postgresql": {"use_pg_rewind": True}}
        config = {
            "scope": "db",
            "name": self.name,
            "restapi": {"listen": self._api, "connect_address": self._api},
            "etcd3": {"hosts": [f"127.0.0.1:{PORT_BASE + 10 * replica}" for replica in (1, 2, 3)]},
            "bootstrap": {"dcs": shared, "initdb": ["data-checksums", "no-sync", {"auth": "trust"}]},
            "postgresql": {
                "listen": database,
                "connect_address": database,
                "data_dir": str(self._data),
                "bin_dir": str(max(Path("/usr/lib/postgresql").glob("*/bin"))),
                "pgpass": str(folder / f"{self.name}.pgpass"),
                "parameters": {"unix_socket_directories": str(folder)},
                "authentication": users,
            },
        }
        self._config.write_text(json.dumps(config))

    @contextmanager
    def running(self, log: Path) -> Iterator[subprocess.Popen[bytes]]:
        user = "postgres" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root
        with log.open("w") as output:
            process = subprocess.Popen(
                ["patroni", str(self._config)], user=user, cwd=self._config.parent, stdout=output, stderr=output
            )
        try:
            yield process
        finally:
            process.send_signal(signal.SIGTERM)
            process.wait(PATIENCE_S)

    def ask(self, path: str, body: dict[str, str] | None = None) -> bool:
        data = None if body is None else json.dumps(body).encode()
        try:
            with urllib.request.urlopen(f"http://{self._api}{path}", data, timeout=PATIENCE_S):
                return True
        except OSError:  # the member starts, or does not have this role
            return False


@pytest.mark.long
@pytest.mark.needs("patroni", "patroni")
@pytest.mark.needs("psql", "postgresql")
def test_patroni_follows_a_restore_of_its_former_leader_and_still_fails_over(tmp_path: Path) -> None:
    """Patroni 3 ignored the end of its watch, so its members did not follow the restored leader key."""
    with ExitStack() as stack:
        qd = stack.enter_context(cluster_up(tmp_path, "--nodes", "0", "--no-tls", "--port-base", str(PORT_BASE)))
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        if os.geteuid() == 0:
            shutil.chown(folder, "postgres")
        first = Patroni(1, folder)
        second = Patroni(2, folder)
        processes = {first: stack.enter_context(first.running(tmp_path / "pg1.log"))}
        wait_until(lambda: first.ask("/primary"), PATIENCE_S)
        processes[second] = stack.enter_context(second.running(tmp_path / "pg2.log"))
        wait_until(lambda: second.ask("/replica"), PATIENCE_S)
        qd.ok("snapshot", "save", "saved")
        wait_until(lambda: first.ask("/switchover", {"leader": first.name, "candidate": second.name}), PATIENCE_S)
        wait_until(lambda: second.ask("/primary") and first.ask("/replica"), PATIENCE_S)

        qd.ok("snapshot", "restore", "saved", "--yes")
        wait_until(lambda: first.ask("/primary") and second.ask("/replica"), PATIENCE_S)
        processes[first].send_signal(signal.SIGTERM)
        wait_until(lambda: second.ask("/primary"), PATIENCE_S)
