"""A real cluster with certificates: accepted and refused callers, and a renewal while the cluster runs."""

from __future__ import annotations

import json
import socket
import ssl
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.security.identity import member, node, user
from controlplane.base.security.pki import Authority, read_certificate
from controlplane.local.pki import Pki
from controlplane.pb.etcd import rpc_pb2, rpc_pb2_grpc
from controlplane.pb.quarterdeck.v1 import node_pb2
from controlplane.pb.quarterdeck.v1.node_pb2_grpc import NodesStub
from controlplane.transport import tls
from controlplane.transport.channel import new_channel
from controlplane.transport.tls import Reloader, TlsFiles
from tests.e2e.support import PATIENCE_S, Qd, wait_until

pytestmark = pytest.mark.timeout(300)

PORT_BASE = 29_250
CLIENT, GATEWAY, PEER = (f"127.0.0.1:{PORT_BASE + 10 + n}" for n in range(3))


@pytest.fixture(scope="module")
def qd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Qd]:
    made = Qd(tmp_path_factory.mktemp("tls"))
    try:
        made.ok("local", "up", "--replicas", "1", "--nodes", "1", "--port-base", str(PORT_BASE))
        yield made
    finally:
        made.clean_up()


@pytest.fixture
def pki(qd: Qd) -> Pki:
    return Pki(qd.root / "pki")


def client_context(files: TlsFiles) -> ssl.SSLContext:
    return tls.client_context(files, protocols=("h2", "http/1.1"))


def shake(address: str, context: ssl.SSLContext, *, refused_within_s: float = 0.3) -> int:
    """Make a TLS handshake, and check whether the other side keeps the connection open. Return the serial number of its
    certificate."""
    host, _, port = address.rpartition(":")
    with (
        socket.create_connection((host, int(port)), timeout=PATIENCE_S) as raw,
        context.wrap_socket(raw, server_hostname=host) as connection,
    ):
        certificate = connection.getpeercert(binary_form=True)
        assert certificate is not None
        connection.settimeout(refused_within_s)
        try:
            # with TLS 1.3, the server reports a refusal here, or only closes the connection
            if connection.recv(1) == b"":
                raise ConnectionResetError("reset: closed after the handshake")
        except TimeoutError:
            pass
        return read_certificate(certificate).serial


def refused(address: str, context: ssl.SSLContext) -> None:
    with pytest.raises(OSError, match=r"(?i)alert|reset|unsupported|version|EOF"):
        shake(address, context, refused_within_s=PATIENCE_S)


async def put(files: TlsFiles | None) -> str:
    async with new_channel(CLIENT, credentials=Reloader(files) if files else None) as channel:
        try:
            await rpc_pb2_grpc.KVStub(channel).Put(rpc_pb2.PutRequest(key=b"tls", value=b"1"), timeout=PATIENCE_S)
        except grpc.aio.AioRpcError as error:
            return error.code().name
        return "OK"


async def session(files: TlsFiles, name: str) -> str:
    async with new_channel(CLIENT, credentials=Reloader(files)) as channel:
        call = NodesStub(channel).Session(timeout=PATIENCE_S)
        try:
            # The refusal may arrive before the hello message is sent.
            await call.write(node_pb2.AgentMessage(hello=node_pb2.Hello(node_name=name, protocol_version=1)))
            await call.read()
        except grpc.aio.AioRpcError as error:
            return error.code().name
        return "OK"


@pytest.mark.parametrize("address", [CLIENT, GATEWAY, PEER])
def test_no_port_speaks_tls_with_a_stranger(pki: Pki, tmp_path: Path, address: str) -> None:
    now_ms = SystemClock().wall_ms()
    shake(address, client_context(pki.files(member("r1"))) if address == PEER else client_context(pki.admin))
    nobody = ssl.create_default_context(cafile=pki.ca)
    if address == PEER:
        refused(address, nobody)
    else:  # a client without a certificate may still send a token; without one it gets no data
        with pytest.raises(urllib.error.HTTPError, match="401"):
            urllib.request.urlopen(f"https://{address}/api/v1/pods", context=nobody, timeout=PATIENCE_S)
    cert, key = tmp_path / "x.crt", tmp_path / "x.key"
    Authority.create("quarterdeck-ca", now_ms=now_ms).issue(member("r1"), names=["r1"], now_ms=now_ms).save(cert, key)
    refused(address, client_context(TlsFiles(pki.ca, cert, key)))
    own = Authority.load(pki.ca, pki.ca.with_suffix(".key"))
    own.issue(member("r1"), names=["r1"], now_ms=now_ms - 2 * 86_400_000, days=1).save(cert, key)
    refused(address, client_context(TlsFiles(pki.ca, cert, key)))
    for version in (ssl.TLSVersion.TLSv1, ssl.TLSVersion.TLSv1_1):
        old = client_context(pki.admin)
        old.set_ciphers("ALL:@SECLEVEL=0")
        with pytest.warns(DeprecationWarning, match="deprecated"):
            old.minimum_version = version
        with pytest.warns(DeprecationWarning, match="deprecated"):
            old.maximum_version = version
        refused(address, old)


async def test_each_certificate_opens_its_own_doors(pki: Pki) -> None:
    pki.issue(user("alice", ("dev",)))
    pki.issue(node("node-9"), ["node-9"])
    assert await put(pki.admin) == "OK"
    assert await put(pki.files(user("alice"))) == "PERMISSION_DENIED"
    assert await put(pki.files(member("r1"))) == "PERMISSION_DENIED"
    assert await put(pki.files(node("node-1"))) == "PERMISSION_DENIED"
    assert await put(None) == "UNAVAILABLE"
    # gRPC may report INTERNAL if the client is still writing when the refusal arrives.
    assert await session(pki.files(node("node-9")), "node-8") in {"PERMISSION_DENIED", "INTERNAL"}
    assert await session(pki.files(user("alice")), "node-8") in {"PERMISSION_DENIED", "INTERNAL"}


def test_a_nodes_certificate_does_not_speak_raft(pki: Pki) -> None:
    host, _, port = PEER.rpartition(":")
    for files in (pki.files(node("node-1")), pki.admin):
        with (
            socket.create_connection((host, int(port)), timeout=PATIENCE_S) as raw,
            client_context(files).wrap_socket(raw, server_hostname=host) as connection,
        ):
            try:
                assert connection.recv(1) == b""
            except OSError:
                pass  # the connection was reset


def test_the_gateway_asks_for_a_certificate_too(qd: Qd) -> None:
    request = (
        b"POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nContent-Length: 14\r\nConnection: close\r\n\r\n" + b'{"key":"dGxz"}'
    )
    host, _, port = GATEWAY.rpartition(":")
    with socket.create_connection((host, int(port)), timeout=PATIENCE_S) as plain:
        plain.sendall(request)
        assert b" 401 " in plain.recv(4096)
    context = client_context(Pki(qd.root / "pki").admin)
    with (
        socket.create_connection((host, int(port)), timeout=PATIENCE_S) as raw,
        context.wrap_socket(raw, server_hostname=host) as secure,
    ):
        secure.sendall(request)
        assert b" 200 " in secure.recv(4096)


@pytest.mark.needs("curl", "curl")
@pytest.mark.parametrize("version", ["1.1", "2"])
def test_the_client_port_answers_whoever_speaks_http(pki: Pki, version: str) -> None:
    """Regression: curl and Prometheus got the status 405 or 415, or an empty reply, on the client port."""
    shown = ["--cacert", pki.ca, "--cert", pki.admin.cert, "--key", pki.admin.key]
    for path, body, expected in (
        ("/health", None, '"health": "true"'),
        ("/metrics", None, "etcd_server_has_leader 1.0"),
        ("/v3/kv/range", '{"key":"bm90aGluZw=="}', '"revision"'),
    ):
        command = [
            "curl",
            "--silent",
            "--max-time",
            "60",
            f"--http{version}",
            "--write-out",
            " %{http_version} %{http_code}",
        ]
        command += [*map(str, shown), *(["--data", body] if body else []), f"https://{CLIENT}{path}"]
        said = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        assert expected in said
        assert said.endswith(f" {version} 200")


def test_what_patroni_asks_first_is_answered_on_the_client_port(pki: Pki) -> None:
    """Regression: Patroni with etcd3.hosts failed with "Failed to get list of machines"."""

    def ask(path: str, body: bytes | None) -> Any:
        request = urllib.request.Request(
            f"https://{CLIENT}{path}", body, {"Content-Type": "application/json", "User-Agent": "Patroni/4.1.5"}
        )
        with urllib.request.urlopen(request, timeout=PATIENCE_S, context=tls.client_context(pki.admin)) as answer:
            return json.load(answer)

    versions = ask("/version", None)
    assert all(int(versions[part].split(".")[0]) == 3 for part in ("etcdserver", "etcdcluster"))
    members = ask("/v3/cluster/member/list", b"{}")["members"]
    assert [url for member in members for url in member["clientURLs"]] == [f"https://{CLIENT}"]
    lease = ask("/v3/lease/grant", b'{"TTL": 30}')["ID"]
    assert ask("/v3/lease/keepalive", json.dumps({"ID": lease}).encode())["result"]["TTL"] == "30"


def test_a_renewal_is_taken_up_without_a_restart(qd: Qd, pki: Pki) -> None:
    pids = {replica["name"]: replica["pid"] for replica in qd.status()["replicas"]}
    before = {address: shake(address, client_context(pki.admin)) for address in (CLIENT, GATEWAY)}
    qd.ok("certs", "renew")
    wait_until(lambda: all(shake(a, client_context(pki.admin)) != s for a, s in before.items()), PATIENCE_S)
    renewed = read_certificate(pki.files(member("r1")).cert.read_bytes()).serial
    assert {shake(address, client_context(pki.admin)) for address in (CLIENT, GATEWAY)} == {renewed}
    agent_log = qd.root / "logs" / "node-1.log"
    wait_until(lambda: agent_log.read_text().count("event=certificate_loaded") >= 2, PATIENCE_S)
    status = qd.status()
    assert {replica["name"]: replica["pid"] for replica in status["replicas"]} == pids
    assert [n["ready"] for n in status["nodes"]] == [True]
