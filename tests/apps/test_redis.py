"""`examples/redis.yaml`, its backup, and the guestbook, without changes: the tests use them, and break them with chaos
experiments."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any, Self
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

import pytest

from tests.apps.conftest import PATIENCE_S, Cluster
from tests.e2e.support import wait_until

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(900),
    pytest.mark.needs("kubectl", "kubernetes-client"),
    pytest.mark.needs("apt-get", "apt"),
]

CONTAINER_AND_NODE = "jsonpath={.status.containerStatuses[0].containerID} {.spec.nodeName}"


def patiently[T](do: Callable[[], T]) -> T:
    """Call a function until it succeeds, as a program does when a connection breaks. Return its result."""
    deadline_s = time.monotonic() + PATIENCE_S
    while True:
        try:
            return do()
        except OSError:
            if time.monotonic() > deadline_s:
                raise
            time.sleep(0.1)


def ask(address: str, *words: object) -> Any:
    """Send one redis command on a new connection."""
    with closing(Redis(address)) as redis:
        return redis.do(*words)


class Redis:
    """A connection to a redis server. It raises OSError when the connection breaks or redis returns an error."""

    def __init__(self, address: str) -> None:
        self._connection = socket.create_connection((address, 6379), timeout=5)
        self._stream = self._connection.makefile("rb")

    def close(self) -> None:
        self._stream.close()
        self._connection.close()

    def do(self, *words: object) -> Any:
        """Send one command. Return its answer: a text, a number as text, None, or a list of these."""
        sent = [str(word).encode() for word in words]
        framed = b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in sent)
        self._connection.sendall(b"*%d\r\n" % len(sent) + framed)
        return self._answer()

    def _answer(self) -> Any:
        line = self._stream.readline().decode().strip()
        kind, said = line[:1], line[1:]
        if kind == "*":
            return [self._answer() for _ in range(int(said))]
        if kind == "$":
            return None if said == "-1" else self._stream.read(int(said) + 2)[:-2].decode()
        if kind not in {"+", ":"}:
            raise OSError(line or "closed")
        return said


class Writer:
    """Writes each key once, one after the other, and records the acknowledged writes."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._write)
        self._next = 0
        self.acknowledged: list[int] = []
        self.failed = 0

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()

    def _write(self) -> None:
        while not self._stopped.wait(0.05):
            try:
                with closing(Redis(self._address)) as redis:
                    while not self._stopped.wait(0.005):
                        self._next += 1
                        redis.do("SET", f"key-{self._next}", self._next)
                        self.acknowledged.append(self._next)
            except OSError:
                self.failed += 1


def test_a_message_in_the_guestbook_is_read_by_every_visitor(cluster: Cluster) -> None:
    for name in ("redis-leader", "redis-follower", "frontend"):
        cluster.until("rollout", "status", f"deployment/{name}")
    page = f"http://{cluster.address('frontend')}/"
    browser = build_opener(ProxyHandler({}))

    def visit(message: str | None = None) -> str:
        form = None if message is None else urlencode({"message": message}).encode()
        with browser.open(page, data=form, timeout=10) as answer:
            return str(answer.read().decode())

    patiently(lambda: visit("Grüße & <b>all the best</b>"))
    # The page reads from a follower, which receives the write a moment later.
    wait_until(lambda: "<p>Grüße &amp; &lt;b&gt;all the best&lt;/b&gt;</p>" in patiently(visit), PATIENCE_S)


def test_no_write_that_redis_acknowledged_is_lost_when_its_machine_and_the_leader_die(cluster: Cluster) -> None:
    cluster.until("rollout", "status", "statefulset/redis")
    before, node = cluster.kubectl("get", "pod", "redis-0", "-o", CONTAINER_AND_NODE).split()
    primary = cluster.address("redis-primary")
    with Writer(primary) as writer:
        wait_until(lambda: len(writer.acknowledged) > 100, PATIENCE_S)
        cluster.play(Path(__file__).with_name("leader_and_node.yaml"), NODE=node)
        then = len(writer.acknowledged)
        wait_until(lambda: len(writer.acknowledged) > then + 100, PATIENCE_S)
    assert writer.failed, "nothing was broken"
    wait_until(lambda: before not in cluster.kubectl("get", "pod", "redis-0", "-o", CONTAINER_AND_NODE), PATIENCE_S)

    keys = [f"key-{number}" for number in writer.acknowledged]
    values = [str(number) for number in writer.acknowledged]
    assert patiently(lambda: ask(primary, "MGET", *keys)) == values

    def follower_has_them() -> bool:
        # The follower may run in a new pod, or in none at the moment.
        address = cluster.kubectl.run("get", "pod", "redis-2", "-o", "jsonpath={.status.podIP}").stdout
        try:
            return bool(address and ask(address, "MGET", *keys) == values)
        except OSError:
            return False

    wait_until(follower_has_them, PATIENCE_S)


def test_a_nightly_backup_has_what_redis_has(cluster: Cluster) -> None:
    cluster.until("rollout", "status", "statefulset/redis")
    primary = cluster.address("redis-primary")
    patiently(lambda: ask(primary, "SET", "saved", "tonight"))
    cluster.kubectl("create", "job", "backup-now", "--from=cronjob/redis-backup")
    cluster.until("wait", "--for=condition=complete", "job/backup-now")
    # Use the newest backup, because the CronJob may have created another one at half past two.
    restore = 'cp "$(ls -r /backups/*.rdb | head -n 1)" /tmp/dump.rdb && exec redis-server --dir /tmp'
    restored = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "restored"},
        "spec": {
            "containers": [
                {
                    "name": "redis",
                    "image": "redis:7",
                    "command": ["sh", "-c", restore],
                    "volumeMounts": [{"name": "backups", "mountPath": "/backups"}],
                }
            ],
            "volumes": [{"name": "backups", "persistentVolumeClaim": {"claimName": "redis-backups"}}],
        },
    }
    cluster.apply(restored)
    cluster.until("wait", "--for=condition=ready", "pod/restored")
    address = cluster.get("pod", "restored")["status"]["podIP"]
    assert patiently(lambda: ask(address, "GET", "saved")) == "tonight"
