"""RemoteKV with an etcd that authenticates its clients: mutual TLS, users, permissions, and tokens that expire."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from controlplane.base.errors import Code, StatusError
from controlplane.pb.etcd import rpc_pb2 as e
from tests.integration.etcd_rig import free_port
from tests.integration.guarded_etcd import PASSWORD, Guarded, connected, guarded_etcd

pytestmark = [pytest.mark.needs("etcd", "etcd-server"), pytest.mark.needs("etcdctl", "etcd-client")]


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Guarded]:
    with guarded_etcd(tmp_path_factory.mktemp("guarded"), "--auth-token-ttl=1") as made:
        made.add_user("qd", "/quarterdeck/")
        yield made


async def test_a_user_does_what_it_may_and_no_more(guarded: Guarded) -> None:
    async with connected(guarded.config(user="qd", password=PASSWORD)) as kv:
        done = await kv.put(e.PutRequest(key=b"/quarterdeck/k", value=b"v"), request_id=b"p" * 16)
        request = e.WatchCreateRequest(key=b"/quarterdeck/k", start_revision=done.header.revision)
        async with asyncio.timeout(60), kv.watch(request) as responses:
            assert (await anext(responses)).events[0].kv.value == b"v"
        with pytest.raises(StatusError) as refused:
            await kv.put(e.PutRequest(key=b"/registry/k", value=b"v"))
        assert refused.value.code is Code.PERMISSION_DENIED
        assert not refused.value.unknown_outcome
        async with kv.watch(e.WatchCreateRequest(key=b"/registry/k")) as responses:
            async with asyncio.timeout(60):
                assert (await anext(responses)).canceled


async def test_a_token_that_expired_is_replaced_unnoticed(guarded: Guarded) -> None:
    async with connected(guarded.config(user="qd", password=PASSWORD)) as kv:
        await kv.put(e.PutRequest(key=b"/quarterdeck/k", value=b"1"))
        await asyncio.sleep(2.5)  # etcd drops tokens after an idle second, and checks once a second
        await kv.put(e.PutRequest(key=b"/quarterdeck/k", value=b"2"))
        async with asyncio.timeout(60), kv.watch(e.WatchCreateRequest(key=b"/quarterdeck/k")) as responses:
            told = asyncio.ensure_future(anext(responses))
            while not told.done():
                await kv.put(e.PutRequest(key=b"/quarterdeck/k", value=b"3"))
                await asyncio.sleep(0.05)
            assert (await told).events


async def test_nobody_gets_in_without_a_user(guarded: Guarded) -> None:
    async with connected(guarded.config()) as kv:
        # Without a login, etcd uses the certificate's CN as the user, and a user with this name has no permissions.
        with pytest.raises(StatusError) as refused:
            await kv.put(e.PutRequest(key=b"/quarterdeck/k"))
        assert refused.value.code is Code.PERMISSION_DENIED
    async with connected(guarded.config(user="qd", password="wrong")) as kv:
        with pytest.raises(StatusError, match="authentication failed") as refused:
            await kv.put(e.PutRequest(key=b"/quarterdeck/k"))
        assert not refused.value.unknown_outcome


@pytest.mark.parametrize("wrong", [{"ca": "other.pem"}, {"certificate": False}])
async def test_nobody_gets_in_without_the_right_certificates(guarded: Guarded, wrong: dict[str, str]) -> None:
    async with connected(guarded.config(**wrong)) as kv:  # type: ignore[arg-type]
        with pytest.raises(StatusError) as refused:
            await kv.status(guarded.endpoint, timeout_ms=60_000)
        assert refused.value.code is Code.UNAVAILABLE


@pytest.mark.slow
@pytest.mark.parametrize("user", ["root", "control"])
def test_a_replica_on_a_guarded_etcd_becomes_ready(guarded: Guarded, tmp_path: Path, user: str) -> None:
    """The user ``control`` has exactly the permissions that the manual lists for an existing etcd."""
    peer, client, metrics = (f"127.0.0.1:{free_port()}" for _ in range(3))
    folder = guarded.folder
    with (tmp_path / "log").open("wb") as log:
        process = subprocess.Popen(
            [
                sys.executable, "-m", "controlplane", "--name", "r1",
                "--initial-cluster", f"r1={peer}@{client}@{metrics}",
                "--cluster-token", user, "--store", f"etcd://{guarded.endpoint}", "--store-ca", str(folder / "ca.pem"),
                "--store-cert", str(folder / "member.pem"), "--store-key", str(folder / "member.key"),
                "--store-user", user,
            ],
            env={**os.environ, "QD_STORE_PASSWORD": PASSWORD}, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL,
            stderr=log,
        )  # fmt: skip
    try:
        end = time.monotonic() + 60
        said = ""
        while not _ready(metrics):
            said = (tmp_path / "log").read_text()
            assert process.poll() is None, said
            assert time.monotonic() < end, said
            time.sleep(0.1)
    finally:
        process.terminate()
        process.wait()


def _ready(address: str) -> bool:
    try:
        with urllib.request.urlopen(f"http://{address}/readyz", timeout=2) as answer:
            return bool(answer.status == 200)
    except urllib.error.URLError, OSError:
        return False
