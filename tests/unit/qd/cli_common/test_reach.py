"""If waiting cannot help, the command reports at once why no endpoint answers. It reports only causes that are
certain."""

from __future__ import annotations

import asyncio
import errno
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from controlplane.base.security.identity import member, user
from controlplane.qd.cli_common import common, reach
from controlplane.qd.cli_common.reach import _why_not_trusted, is_about_tls, obstacle
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.transport.server import listen, new_server
from controlplane.transport.tls import Reloader
from tests.fakes.pki import TestPki
from tests.unit.qd.cli.commands import qd
from tests.waiting import eventually


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """Wait for endpoints as long as a busy machine may need."""
    monkeypatch.setattr(reach, "_LOOK_S", 60.0)
    monkeypatch.setattr(reach, "_PLAIN_LOOK_S", 60.0)


@pytest.fixture
def pki(tmp_path: Path) -> TestPki:
    return TestPki(tmp_path)


@asynccontextmanager
async def serving(tls: Reloader | None) -> AsyncIterator[str]:
    server = new_server()
    endpoint = f"127.0.0.1:{listen(server, '127.0.0.1:0', tls)}"
    await server.start()
    try:
        yield endpoint
    finally:
        await server.stop(None)


async def until_closed() -> None:
    """Wait until TLS connections are closed, which takes several iterations of the event loop. A connection that is
    open when the loop ends makes another test fail."""
    loop: Any = asyncio.get_running_loop()
    await eventually(lambda: not any(transport._sock is not None for transport in list(loop._transports.values())))


async def test_a_port_with_tls_is_named_to_who_has_no_certificate(pki: TestPki) -> None:
    """Regression: the command waited ten seconds and then printed "Socket closed"."""
    async with serving(Reloader(pki.files(member("r1")))) as endpoint:
        said = await obstacle([endpoint], None, None)
        assert said is not None
        assert said.startswith(f"{endpoint} uses TLS: give --ca, --cert and --key, or set QD_CACERT")
        assert await obstacle([endpoint], Reloader(pki.files(user("me"))), None) is None


async def test_a_port_without_tls_is_named_to_who_has_a_certificate(pki: TestPki) -> None:
    async with serving(None) as endpoint:
        said = await obstacle([endpoint], Reloader(pki.files(user("me"))), None)
        assert said == f"{endpoint} does not use TLS: leave out --ca, --cert and --key"
        assert await obstacle([endpoint], None, None) is None


async def test_nothing_is_claimed_while_one_endpoint_is_right(pki: TestPki) -> None:
    """Regression: a watch, or an apply that was half done, was ended because of the first endpoint, although the second
    one worked."""
    async with serving(Reloader(pki.files(member("r1")))) as wrong, serving(None) as right:
        assert await obstacle([wrong, right], None, None) is None


async def test_a_certificate_of_another_authority_is_named(pki: TestPki, tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    async with serving(Reloader(pki.files(member("r1")))) as endpoint:
        said = await obstacle([endpoint], Reloader(TestPki(tmp_path / "other").files(user("me"))), None)
        assert said is not None
        assert "has a certificate of another CA than --ca" in said


async def test_a_certificate_that_the_server_refuses_is_named(pki: TestPki, tmp_path: Path) -> None:
    """With TLS 1.3, the client's handshake succeeds, and the server's refusal comes after it."""
    (tmp_path / "other").mkdir()
    foreign = pki.foreign(TestPki(tmp_path / "other", "other-ca"), user("me"))
    async with serving(Reloader(pki.files(member("r1")))) as endpoint:
        said = await obstacle([endpoint], Reloader(foreign), None)
        assert said is not None
        assert said.startswith(f"{endpoint} refuses the certificate {foreign.cert}")
        assert is_about_tls(said)


@pytest.mark.parametrize(
    ("code", "said"),
    [
        (10, "has an expired certificate"),
        (9, "is not valid yet"),
        (62, "is not valid for m1"),
        (64, "is not valid for m1"),
    ],
)
def test_a_certificate_that_is_no_good_is_told_from_a_foreign_one(code: int, said: str) -> None:
    error = ssl.SSLCertVerificationError()
    error.verify_code = code
    assert said in _why_not_trusted("m1", error)


async def test_a_closed_port_is_named_though_it_may_open_soon(pki: TestPki) -> None:
    with socket.socket() as taken:  # reserves the port; nothing listens there
        taken.bind(("127.0.0.1", 0))
        endpoint = f"127.0.0.1:{taken.getsockname()[1]}"
        for tls in (None, Reloader(pki.files(user("me")))):
            assert await obstacle([endpoint], tls, None) is None
            assert f"nothing listens at {endpoint}" in (await obstacle([endpoint], tls, None, passing=True) or "")


async def test_no_way_and_no_name_end_a_command_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    errors = [OSError(errno.ENETUNREACH, "Network is unreachable"), socket.gaierror(-2, "Name or service not known")]

    async def fail(*_: object) -> None:
        raise errors.pop(0)

    monkeypatch.setattr(asyncio, "open_connection", fail)
    said = await obstacle(["10.0.0.1:7410", "m2:7410"], None, None)
    assert said == (
        "10.0.0.1:7410 cannot be reached: Network is unreachable; m2:7410: the host name cannot be resolved (Name "
        "or service not known)"
    )


@pytest.mark.parametrize("with_tls", [True, False])
async def test_a_port_that_is_none_of_grpc_is_named(pki: TestPki, with_tls: bool) -> None:
    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readline()
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        writer.close()

    tls = Reloader(pki.files(member("r1"))) if with_tls else None
    server = await asyncio.start_server(refuse, "127.0.0.1", 0, ssl=tls.server("http/1.1") if tls else None)
    endpoint = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    said = await obstacle([endpoint], Reloader(pki.files(user("me"))) if with_tls else None, None)
    server.close()
    await until_closed()
    assert said is not None
    assert said.startswith(f"{endpoint} does not speak gRPC: this may be a metrics port")


async def test_nothing_is_claimed_of_a_port_that_says_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reach, "_LOOK_S", 0.1)
    monkeypatch.setattr(reach, "_PLAIN_LOOK_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        assert await obstacle([f"127.0.0.1:{silent.getsockname()[1]}"], None, None) is None


def test_a_stopped_cluster_says_how_to_start_it(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: after ``qd local down``, every command retried for ten seconds."""
    monkeypatch.setattr(common, "PATIENCE_S", 0.0)
    result = qd("get", "pods")
    assert result.exit_code == 3
    assert result.stderr == f"error: the cluster of {cluster.root} is stopped; start it: qd local up\n"
