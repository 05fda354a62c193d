"""A machine that joins a cluster, and the join server that admits it, over loopback. The cluster behind them is a
fake."""

from __future__ import annotations

import asyncio
import os
import random
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from controlplane.base.agent_state.duplicates import DuplicateMachineError
from controlplane.base.clock import SystemClock
from controlplane.base.errors import Code, ConfigError, StatusError
from controlplane.base.files.atomic_files import write_private
from controlplane.base.rand import SeededRand
from controlplane.base.security import identity
from controlplane.base.security.identity import IdentityKind
from controlplane.base.security.pki import Authority, read_certificate
from controlplane.base.security.revocations import Revocations
from controlplane.local.pki import Pki
from controlplane.qd.machine import newcomer
from controlplane.qd.machine.cluster import JoinedReplica
from controlplane.qd.machine.cluster_settings import ClusterSettings
from controlplane.qd.machine.join_server import JoinServer, obstacle
from controlplane.qd.machine.life import votes
from controlplane.qd.machine.newcomer import JoinError, JoinIntent, join, renew, verify_machine
from controlplane.qd.machine.own_certificates import Expulsion, expulsion_of, recertify, refuse_duplicate
from controlplane.qd.machine.rejoin import is_own_token, readmit
from controlplane.qd.machine.removed import is_removed
from controlplane.qd.machine.requirements import HostFacts
from controlplane.qd.machine.revoking import names_of_machine
from controlplane.qd.machine.rotation import Rotation, RotationStep, follow_rotation
from controlplane.qd.machine.settings import PORT, MachineSettings, has_authority_key, pki_of
from controlplane.qd.machine.succession import load_proofs, save_proofs
from controlplane.qd.machine.tokens import NODE, REPLICA, JoinToken, authority_digest
from controlplane.transport.tls import Reloader, TlsFiles, identity_of
from tests.unit.qd.machine.joining_support import FIRST, SECOND, THIRD, Cluster

ROOT = HostFacts(root=True)
SHARED = ClusterSettings(proxy_mode="nftables", accept_tokens=True)


class Ahead(SystemClock):
    """A clock that is ten minutes ahead."""

    def wall_ms(self) -> int:
        return super().wall_ms() + 600_000


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """Wait for connections as long as a busy machine may need."""
    monkeypatch.setattr("controlplane.qd.machine.join_server._DIAL_S", 60.0)
    monkeypatch.setattr("controlplane.qd.machine.newcomer._CONNECT_S", 60.0)


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


@pytest.fixture
def first(tmp_path: Path) -> Path:
    """The folder of the machine that runs the join server."""
    pki = Pki.create(tmp_path / "m1" / "pki")
    pki.issue(identity.member("m1"), ["m1", FIRST])
    return tmp_path / "m1"


@pytest.fixture
def token(first: Path) -> JoinToken:
    return JoinToken("abcdef", "a" * 26, authority_digest(pki_of(first).ca.read_bytes()))


@pytest.fixture
async def entrance(first: Path, cluster: Cluster) -> AsyncIterator[JoinServer]:
    machine = MachineSettings(
        "m1", FIRST, cluster_token="t", cluster_cidr="240.42.0.0/16", service_cidr="10.43.0.0/16", cluster=SHARED
    )
    made = JoinServer(first, machine, cluster, clock=SystemClock())
    await made.start()
    yield made
    await made.stop()


async def joined(token: JoinToken, folder: Path, machine: MachineSettings, host: HostFacts = ROOT) -> MachineSettings:
    met = await verify_machine(FIRST, token, SystemClock())
    return await join(met, token, machine, folder, rand=SeededRand(1), host=host)


@pytest.mark.usefixtures("entrance")
async def test_a_non_voting_replica_is_added_without_a_vote_and_remembers_it(cluster, token, tmp_path) -> None:
    await joined(token, tmp_path / "m2", MachineSettings("m2", SECOND, non_voting=True))
    assert (cluster.added, cluster.added_without_vote) == ([], [f"{SECOND}:{PORT + 3}"])
    assert MachineSettings.load(tmp_path / "m2").non_voting


@pytest.mark.usefixtures("entrance")
async def test_a_replica_gets_the_authority_the_settings_and_a_place(
    cluster: Cluster, token: JoinToken, first: Path, tmp_path: Path
) -> None:
    (first / "pki" / "backup.key").write_text("the key that the operator has copied")
    made = await joined(token, tmp_path / "m2", MachineSettings("m2", SECOND))
    assert (tmp_path / "m2" / "pki" / "backup.key").read_text() == "the key that the operator has copied"
    assert cluster.added == [f"{SECOND}:{PORT + 3}"]
    assert (made.cluster_token, made.cluster_cidr) == ("t", "240.42.0.0/16")
    assert (made.service_cidr, made.cluster) == ("10.43.0.0/16", SHARED)
    assert made.cluster_flags == ("--heartbeat-ms", "50")
    assert made.endpoints == (f"{FIRST}:{PORT + 1}",)
    assert MachineSettings.load(tmp_path / "m2") == made
    ours, theirs = pki_of(tmp_path / "m2"), pki_of(first)
    assert ours.ca.read_bytes() == theirs.ca.read_bytes()
    assert has_authority_key(tmp_path / "m2")
    assert ours.ca.with_suffix(".key").stat().st_mode & 0o777 == 0o600


@pytest.mark.usefixtures("entrance")
@pytest.mark.parametrize(("who", "more"), [(identity.member("m2"), ["192.0.2.100"]), (identity.node("m2"), [])])
async def test_only_a_replicas_renewed_certificate_gets_the_address_of_the_api(
    cluster: Cluster, first: Path, who: identity.Identity, more: list[str]
) -> None:
    cluster.address, pki = "192.0.2.100:7410", pki_of(first)
    pki.issue(who, ["m2"])
    cluster.nodes.add("m2")
    cluster.members.append(JoinedReplica("m2", "", ""))
    await renew([f"{FIRST}:{PORT}"], pki.files(who), certificate=True)
    assert read_certificate(pki.files(who).cert.read_bytes()).names == ("m2", *more)


@pytest.mark.usefixtures("entrance")
async def test_a_node_gets_a_certificate_and_never_the_authoritys_key(
    cluster: Cluster, token: JoinToken, first: Path, tmp_path: Path
) -> None:
    cluster.allows = (NODE,)
    (first / "pki" / "backup.key").write_text("secret")
    made = await joined(token, tmp_path / "n1", MachineSettings("n1", SECOND, replica=False))
    assert cluster.added == []
    assert made.cluster == SHARED
    assert not has_authority_key(tmp_path / "n1")
    assert not (tmp_path / "n1" / "pki" / "backup.key").exists()
    files = pki_of(tmp_path / "n1").files(identity.node("n1"))
    before = files.cert.read_bytes()
    assert identity_of(before) == identity.node("n1")

    # The node's own certificate is enough to renew it, without a token.
    assert await renew([f"{FIRST}:{PORT}"], files, certificate=False) == list(made.endpoints)
    assert files.cert.read_bytes() == before
    cluster.nodes.add(made.name)
    await renew(["127.0.0.1:1", f"{FIRST}:{PORT}"], files, certificate=True)
    assert files.cert.read_bytes() != before
    assert identity_of(files.cert.read_bytes()) == identity.node("n1")


@pytest.mark.parametrize(
    ("host", "said"),
    [
        (HostFacts(root=False), "only root can configure"),
        (HostFacts(root=True, no_nftables="nft is missing"), "with nftables, but nft is missing"),
        (HostFacts(root=True, networks=[IPv4Network("10.0.0.0/8")]), "overlaps this machine's network 10.0.0.0/8"),
    ],
)
@pytest.mark.usefixtures("entrance")
async def test_a_machine_that_cannot_follow_the_settings_is_refused_and_changes_nothing(
    cluster: Cluster, token: JoinToken, tmp_path: Path, host: HostFacts, said: str
) -> None:
    with pytest.raises(ConfigError, match=said):
        await joined(token, tmp_path / "m2", MachineSettings("m2", SECOND), host)
    assert (cluster.added, cluster.claimed, (tmp_path / "m2").exists()) == ([], {}, False)
    await joined(token, tmp_path / "m2", MachineSettings("m2", SECOND, node=False), host)


@pytest.mark.usefixtures("entrance")
@pytest.mark.parametrize(
    ("unknown", "stated", "replica", "said"),
    [
        (("build",), {}, True, "Install the cluster's release on m2"),
        (("build", "intent"), {}, False, "m2 runs 0.7.0 or earlier"),
        ((), {"build": "0.8.0+0123456789"}, False, "m2 runs 0.8.0"),
    ],
)
async def test_a_machine_that_may_be_too_old_is_refused_and_changes_nothing(
    cluster, token, tmp_path, monkeypatch, unknown, stated, replica, said
) -> None:
    ask = newcomer._ask

    async def as_older_release(entrance: str, context: ssl.SSLContext, what: str, request: dict[str, Any]) -> Any:
        return await ask(entrance, context, what, {key: request[key] for key in request.keys() - unknown} | stated)

    monkeypatch.setattr(newcomer, "_ask", as_older_release)
    with pytest.raises(JoinError, match=said):
        await joined(token, tmp_path / "m2", MachineSettings("m2", SECOND, replica=replica))
    assert (cluster.added, cluster.claimed, (tmp_path / "m2").exists()) == ([], {}, False)


@pytest.mark.usefixtures("entrance")
@pytest.mark.parametrize(("reported", "said"), [("0.8.0+0123456789", "runs 0.8.0"), ("", "does not tell its release")])
async def test_a_machine_does_not_join_a_cluster_that_may_be_too_old(token, monkeypatch, reported, said) -> None:
    monkeypatch.setattr("controlplane.qd.machine.join_server.version", str)
    monkeypatch.setattr(newcomer, "build_at", AsyncMock(return_value=reported))
    with pytest.raises(JoinError, match=said):
        await verify_machine(FIRST, token, SystemClock())


@pytest.mark.usefixtures("entrance")
async def test_the_same_request_again_adds_no_second_member(cluster: Cluster, token: JoinToken, tmp_path: Path) -> None:
    for _ in range(2):  # the first machine was killed before it started its replica
        await joined(token, tmp_path / "m2", MachineSettings("m2", SECOND))
    assert [one.peer for one in cluster.members[1:]] == [f"{SECOND}:{PORT + 3}"]


@pytest.mark.usefixtures("entrance")
async def test_a_repeated_request_decides_whether_the_replica_votes(cluster, token, tmp_path) -> None:
    for non_voting in (True, False):
        await joined(token, tmp_path / "m2", MachineSettings("m2", SECOND, non_voting=non_voting))
    assert (cluster.added, len(cluster.members)) == ([f"{SECOND}:{PORT + 3}"], 2)


async def test_no_two_machines_get_one_name_though_they_ask_different_replicas(
    first: Path, cluster: Cluster, token: JoinToken, tmp_path: Path
) -> None:
    cluster.allows = (NODE,)
    for address, name in ((SECOND, "n1"), (THIRD, "other")):
        entrance = JoinServer(first, MachineSettings("m1", FIRST), cluster, clock=SystemClock())
        await entrance.start()
        try:
            asked = joined(token, tmp_path / name, MachineSettings("n1", address, replica=False))
            if name == "n1":
                await asked
            else:
                with pytest.raises(JoinError, match="machine n1 exists already"):
                    await asked
        finally:
            await entrance.stop()


@pytest.mark.usefixtures("entrance")
async def test_revoked_certificates_are_known_to_who_joins(token: JoinToken, first: Path, tmp_path: Path) -> None:
    pki = pki_of(first)
    pki.revoke(pki.issue(identity.user("alice")).path)
    await joined(token, tmp_path / "m2", MachineSettings("m2", SECOND))
    assert pki_of(tmp_path / "m2").revoked.read_bytes() == pki.revoked.read_bytes()


async def test_a_revoked_certificate_is_not_renewed(first: Path, cluster: Cluster) -> None:
    pki = pki_of(first)
    node = pki.issue(identity.node("n1"), ["n1"]).path
    stolen = TlsFiles(pki.ca, first / "stolen.crt", first / "stolen.key")
    stolen.cert.write_bytes(node.read_bytes())
    stolen.key.write_bytes(node.with_suffix(".key").read_bytes())
    pki.revoke(node)
    entrance = JoinServer(first, MachineSettings("m1", FIRST), cluster, clock=SystemClock())
    await entrance.start()
    try:
        with pytest.raises(JoinError):
            await renew([f"{FIRST}:{PORT}"], stolen, certificate=True)
    finally:
        await entrance.stop()


@pytest.mark.parametrize(
    ("machine", "allows", "said"),
    [
        (MachineSettings("m2", SECOND), None, "expired or was revoked"),
        (MachineSettings("m2", SECOND), (NODE,), "as node, not as replica: add --node"),
        (MachineSettings("m2", SECOND, replica=False), (REPLICA,), "make one with `qd token create --node`"),
        (MachineSettings("m1", SECOND), (REPLICA,), "machine m1 exists already"),
        (MachineSettings("n7", SECOND), (REPLICA,), "qd delete node n7"),
    ],
)
@pytest.mark.usefixtures("entrance")
async def test_who_is_refused_learns_what_to_do_and_changes_nothing(
    cluster: Cluster,
    token: JoinToken,
    tmp_path: Path,
    machine: MachineSettings,
    allows: tuple[str, ...] | None,
    said: str,
) -> None:
    cluster.allows = allows
    cluster.nodes.add("n7")
    with pytest.raises(JoinError, match=said):
        await joined(token, tmp_path / "m2", machine)
    assert cluster.added == []
    assert MachineSettings.load(tmp_path / "m2") is None


@pytest.mark.usefixtures("entrance")
async def test_a_member_that_lost_its_data_is_told_to_be_removed(
    cluster: Cluster, token: JoinToken, tmp_path: Path
) -> None:
    cluster.members.append(JoinedReplica("old", f"{SECOND}:{PORT + 3}", f"{SECOND}:{PORT + 1}"))
    with pytest.raises(JoinError, match="qd member remove old"):
        await joined(token, tmp_path / "m2", MachineSettings("m2", SECOND))


async def test_a_port_that_others_do_not_reach_or_take_for_another_is_found_out() -> None:
    async def greet(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"word")
        writer.close()

    async with await asyncio.start_server(greet, THIRD, PORT):
        assert await obstacle(f"{THIRD}:{PORT}", "word") is None
        assert "another" in (await obstacle(f"{THIRD}:{PORT}", "other word") or "")
    assert "refused" in (await obstacle(f"{THIRD}:{PORT}", "word") or "")


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        ("application/json", b'{"name": "m2", "address": "a", "port": Infinity}'),
        ("application/json; charset=none", b"{}"),
        ("application/json", b"[" * 9_000),
        ("application/json", b"\xff"),
    ],
)
@pytest.mark.usefixtures("entrance")
async def test_nonsense_is_refused_in_words(kind: str, body: bytes) -> None:
    anybody = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    anybody.check_hostname, anybody.verify_mode = False, ssl.CERT_NONE
    reader, writer = await asyncio.open_connection(FIRST, PORT, ssl=anybody)
    head = f"POST /v1/join HTTP/1.1\r\nHost: m1\r\nContent-Type: {kind}\r\nContent-Length: {len(body)}\r\n\r\n"
    writer.write(head.encode() + body)
    assert b" 400 " in await reader.readline()
    writer.close()


@pytest.mark.usefixtures("entrance")
async def test_who_connects_and_says_nothing_keeps_nobody_out(token: JoinToken, tmp_path: Path) -> None:
    anybody = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    anybody.check_hostname, anybody.verify_mode = False, ssl.CERT_NONE
    silent = [await asyncio.open_connection(FIRST, PORT, ssl=anybody) for _ in range(8)]
    try:
        for _, writer in silent:
            writer.write(b"POST /v1/join HTTP/1.1\r\nHost: m1\r\nContent-Length: 9\r\n\r\n{")
            await writer.drain()
        await joined(token, tmp_path / "m2", MachineSettings("m2", SECOND))
    finally:
        for _, writer in silent:
            writer.close()


async def test_only_replicas_that_vote_are_counted_for_what_the_cluster_survives(cluster: Cluster) -> None:
    cluster.members.append(JoinedReplica("m2", f"{SECOND}:{PORT + 3}", f"{SECOND}:{PORT + 1}"))
    await cluster.add(f"{THIRD}:{PORT + 3}", votes=True)
    assert await votes(MachineSettings("m2", SECOND), cluster, SystemClock()) == 2


@pytest.mark.usefixtures("entrance")
async def test_a_machine_that_joined_and_never_started_is_named_to_the_next(
    cluster: Cluster, token: JoinToken, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(_peer: str, *, votes: bool) -> None:
        raise StatusError(Code.UNAVAILABLE, "etcdserver: unhealthy cluster")

    await joined(token, tmp_path / "m2", MachineSettings("m2", SECOND))
    monkeypatch.setattr(cluster, "add", refuse)
    with pytest.raises(JoinError, match=f"the machine at {SECOND}:{PORT + 3} has joined but not started"):
        await joined(JoinToken("second", token.secret, token.authority), tmp_path / "m3", MachineSettings("m3", THIRD))


@pytest.mark.usefixtures("entrance")
async def test_only_the_same_machine_can_repeat_an_unfinished_join(cluster, token, tmp_path, monkeypatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(cluster, "flags", AsyncMock(side_effect=StatusError(Code.UNAVAILABLE, "no leader")))
        with pytest.raises(JoinError, match="no leader"):
            await joined(token, tmp_path / "m2", MachineSettings("m2", SECOND))
    for folder, name in (("impostor", "m2"), ("m2", "clone")):
        with pytest.raises(JoinError, match=r"was used already.*qd token create --replica"):
            await joined(token, tmp_path / folder, MachineSettings(name, SECOND))
        assert not has_authority_key(tmp_path / folder)
    await joined(token, tmp_path / "m2", MachineSettings("m2", SECOND))
    newcomer.forget_join_secret(tmp_path / "m2")
    with pytest.raises(JoinError, match="was used already"):
        await joined(token, tmp_path / "m2", MachineSettings("m2", SECOND))


@pytest.mark.usefixtures("entrance")
async def test_a_join_that_loses_the_race_for_its_token_changes_nothing(cluster, token, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(cluster, "use_token", AsyncMock(return_value=False))
    with pytest.raises(JoinError, match="was used already"):
        await joined(token, tmp_path / "m2", MachineSettings("m2", SECOND))
    assert (cluster.added, has_authority_key(tmp_path / "m2")) == ([], False)


async def test_a_name_that_cannot_be_looked_up_is_said_to_be_one(
    token: JoinToken, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(JoinError, match="not a valid address or host name"):
        await verify_machine("m1..example", token, SystemClock())

    def unknown(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    assert await obstacle("m2:7409", "word") == "Name or service not known: use an address, not a name"


async def test_what_goes_wrong_before_the_token_is_shown(first: Path, cluster: Cluster, token: JoinToken) -> None:
    with pytest.raises(JoinError, match="is this machine itself"):
        await verify_machine(FIRST, token, SystemClock())
    machine = MachineSettings("m1", FIRST)
    entrance = JoinServer(first, machine, cluster, clock=SystemClock())
    await entrance.start()
    try:
        with pytest.raises(JoinError, match="the token does not belong to the cluster"):
            await verify_machine(FIRST, replace(token, authority="a" * 52), SystemClock())
        with pytest.raises(JoinError, match="clock is 10 minutes ahead of"):
            await verify_machine(FIRST, token, Ahead())
    finally:
        await entrance.stop()


@pytest.mark.parametrize(
    ("response", "message"),
    [
        (b"", "closed the connection"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n{}", "closed the connection"),
        (b"SSH-2.0-OpenSSH\r\n\r\n", "does not answer like"),
        (b"HTTP/1.1 200 OK\r\n\r\n{}", "has no length"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 2000000\r\n\r\n", "too large"),
        (b"HTTP/1.1 307 Moved\r\nLocation: /elsewhere\r\nContent-Length: 2\r\n\r\n{}", "answers HTTP 307"),
    ],
)
async def test_the_response_of_another_program_is_refused(
    first: Path, token: JoinToken, response: bytes, message: str
) -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(response)
        writer.close()

    files = pki_of(first).files(identity.member("m1"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)
    async with await asyncio.start_server(answer, "127.0.0.1", 0, ssl=context) as server:
        with pytest.raises(JoinError, match=message):
            await verify_machine(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", token, SystemClock())


async def test_a_node_that_poses_as_a_replica_is_not_shown_the_token(
    first: Path, cluster: Cluster, token: JoinToken, tmp_path: Path
) -> None:
    pki = pki_of(first)
    pki.issue(identity.node("m1"), ["m1", FIRST])
    real, stolen = pki.files(identity.member("m1")), pki.files(identity.node("m1"))
    assert identity_of(stolen.cert.read_bytes()).kind is IdentityKind.NODE
    real.cert.write_bytes(stolen.cert.read_bytes())
    real.key.write_bytes(stolen.key.read_bytes())
    entrance = JoinServer(first, MachineSettings("m1", FIRST), cluster, clock=SystemClock())
    await entrance.start()
    try:
        with pytest.raises(JoinError, match="has no control-plane replica"):
            await joined(token, tmp_path / "m2", MachineSettings("m2", SECOND))
    finally:
        await entrance.stop()


async def test_who_adds_an_authority_to_the_clusters_is_not_shown_the_token(
    first: Path, token: JoinToken, tmp_path: Path
) -> None:
    """OpenSSL starts a new line after 254 characters, so only OpenSSL finds the second certificate."""
    rogue = Pki.create(tmp_path / "rogue" / "pki")
    # With a name of this length, the last line of the certificate has room for more text.
    Authority.create("an-authority-of-others", now_ms=SystemClock().wall_ms()).pair.save(
        rogue.ca, rogue.ca.with_suffix(".key")
    )
    rogue.issue(identity.member("m1"), ["m1", FIRST])
    own = rogue.ca.read_text().split("-----")[2].strip()
    hidden = f"x-----BEGIN NOTE-----\nK:{'a' * 252}-----BEGIN CERTIFICATE-----\n\n{own}-----END NOTE-----\n"
    cluster = Cluster()
    entrance = JoinServer(tmp_path / "rogue", MachineSettings("m1", FIRST), cluster, clock=SystemClock())
    await entrance.start()
    try:
        rogue.ca.write_text(f"{pki_of(first).ca.read_text()}{hidden}-----END CERTIFICATE-----\n")
        with pytest.raises(JoinError, match="is not valid for its cluster"):
            await joined(token, tmp_path / "m2", MachineSettings("m2", SECOND))
    finally:
        await entrance.stop()
    assert cluster.shown == []


@pytest.mark.usefixtures("entrance")
async def test_who_has_given_the_key_away_lets_nobody_in(
    first: Path, cluster: Cluster, token: JoinToken, tmp_path: Path
) -> None:
    pki_of(first).ca.with_suffix(".key").unlink()
    with pytest.raises(JoinError, match="does not have the CA's key"):
        await joined(token, tmp_path / "m2", MachineSettings("m2", SECOND))
    assert cluster.added == []


async def test_a_port_in_use_is_named_before_anybody_is_asked(tmp_path: Path, token: JoinToken) -> None:
    async with await asyncio.start_server(lambda _r, w: w.close(), SECOND, PORT + 3):
        with pytest.raises(ConfigError, match=f"{SECOND}:{PORT + 3} is in use"):
            await join(None, token, MachineSettings("m2", SECOND), tmp_path / "m2", rand=SeededRand(1))  # type: ignore[arg-type]


@pytest.mark.usefixtures("entrance")
async def test_a_replica_that_could_not_hold_the_api_address_is_refused(
    cluster: Cluster, token: JoinToken, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.address = "192.0.2.100:7410"
    monkeypatch.setattr("controlplane.qd.machine.join_server.cannot_hold", lambda *_: [SECOND])
    with pytest.raises(JoinError, match="outside the network of the cluster's API address"):
        await joined(token, tmp_path / "m2", MachineSettings("m2", SECOND))
    assert cluster.added == []


@pytest.mark.usefixtures("entrance")
@pytest.mark.parametrize("who", [identity.member("m2"), identity.node("m2")])
async def test_a_removed_machine_cannot_renew_its_certificate(first, who) -> None:
    with pytest.raises(JoinError, match=f"the cluster has no {who}"):
        await renew([f"{FIRST}:{PORT}"], pki_of(first).ensure(who, ["m2"]), certificate=True)


@pytest.mark.usefixtures("entrance")
async def test_only_a_replica_at_the_same_address_replaces_a_member(cluster, token, tmp_path) -> None:
    machine, cluster.allows = MachineSettings("m2", SECOND), (REPLICA, NODE)
    cluster.members.append(former := JoinedReplica("m2", machine.peer, machine.client))
    for other in (replace(machine, address=THIRD), replace(machine, replica=False)):
        with pytest.raises(JoinError, match="qd member remove m2"):
            await joined(token, tmp_path / "m2", other)
    assert former in cluster.members
    cluster.lost.add("m2")
    await joined(token, tmp_path / "m2", machine)
    assert (former in cluster.members, cluster.added) == (False, [machine.peer])
    assert pki_of(tmp_path / "m2").issue(identity.member("m2"), ["m2"]).certificate.generation == 1


async def test_the_ports_of_a_new_machine_answer_every_caller() -> None:
    """Regression: a peer that redialled the former machine closed the port, and the join blamed a firewall."""
    machine = MachineSettings("m2", SECOND)
    async with newcomer._answering(machine, b"word"):
        assert [await obstacle(machine.peer, "word") for _ in range(2)] == [None, None]


@pytest.mark.usefixtures("entrance")
@pytest.mark.parametrize("has_token", [False, True])
@pytest.mark.parametrize(
    "case", ["all were off", "it was off", "deleted", "revoked", "revoked and deleted", "wrong key"]
)
async def test_an_expired_node_needs_a_token_unless_the_whole_cluster_was_off(
    cluster, token, first, tmp_path, case, has_token
) -> None:
    machine, folder = MachineSettings("m2", "127.0.0.1", replica=False), tmp_path / "m2"
    pki, files = pki_of(first), pki_of(folder).files(identity.node("m2"))
    authority = Authority.load(pki.ca, pki.ca.with_suffix(".key"))
    old = authority.issue(
        identity.node("m2"), names=[machine.address], now_ms=SystemClock().wall_ms() - 400 * 86_400_000
    )
    replace(old, key=pki.admin.key.read_bytes() if case == "wrong key" else old.key).save(files.cert, files.key)
    cluster.allows, cluster.nodes = (NODE,), set() if "deleted" in case else {"m2"}
    cluster.node_status = {"conditions": [{"type": "Ready", "status": "Unknown" if case == "it was off" else "True"}]}
    cluster.revoked = Revocations({"system:node:m2": 5} if "revoked" in case else {})
    cluster.token_generation = 5
    asking = recertify(folder, machine, f"{FIRST}:{PORT}", pki.ca.read_text(), token if has_token else None)
    if case == "all were off" or (has_token and case not in ("revoked", "wrong key")):
        await asking
        assert not Reloader(files).certificate.is_revoked_by(cluster.revoked)
    else:
        with pytest.raises(JoinError, match="qd delete node m2" if has_token else "qd token create"):
            await asking


@pytest.mark.usefixtures("entrance")
async def test_a_copy_of_a_running_machine_stays_refused(first, monkeypatch) -> None:
    monkeypatch.setattr("controlplane.qd.machine.own_certificates._is_own_address", lambda _: False)
    monkeypatch.setattr("controlplane.qd.machine.own_certificates._ANSWER_S", 60)
    await refuse_duplicate(first, MachineSettings("m2", FIRST))  # another machine has got its address
    for address in (FIRST, SECOND):
        with pytest.raises(DuplicateMachineError, match=f"another machine runs as m1 at {FIRST}"):
            await refuse_duplicate(first, MachineSettings("m1", address))


@pytest.mark.parametrize(("age_days", "is_due"), [(180, False), (184, True), (400, True)])
def test_a_certificate_is_renewed_from_half_of_its_life(first, monkeypatch, age_days, is_due) -> None:
    later_ms, pki = SystemClock().wall_ms() + age_days * 86_400_000, pki_of(first)
    monkeypatch.setattr(SystemClock, "wall_ms", lambda _: later_ms)
    assert pki.is_due(pki.admin.cert) == is_due


@pytest.mark.usefixtures("entrance")
@pytest.mark.parametrize("is_token_new", [False, True])
@pytest.mark.parametrize("intent", [JoinIntent.NEW, JoinIntent.UNMOUNTED, JoinIntent.REPLACE])
async def test_an_empty_disk_replaces_a_machine_only_with_the_owners_consent(
    cluster, token, tmp_path, intent, is_token_new
):
    """Regression: the first join line expelled the real machine while its disk was not mounted."""
    machine, met = MachineSettings("m2", SECOND), await verify_machine(FIRST, token, SystemClock())
    cluster.members.append(former := JoinedReplica("m2", machine.peer, machine.client))
    cluster.lost = {"m2"} if is_token_new else set()
    joining = join(met, token, machine, tmp_path / "m2", rand=SeededRand(1), host=ROOT, intent=intent)
    if consents := intent is JoinIntent.REPLACE or (intent is JoinIntent.NEW and is_token_new):
        await joining
    else:
        with pytest.raises(JoinError, match=r"not mounted.*--replace\n.*default/rows"):
            await joining
    assert (former not in cluster.members, bool(cluster.revoked)) == (consents, consents)


@pytest.fixture
async def second(entrance, cluster, token, tmp_path, monkeypatch):
    """The folder of a stopped member with a log and a volume."""
    monkeypatch.setattr(HostFacts, "inspect", lambda: ROOT)
    monkeypatch.setattr("controlplane.qd.machine.own_certificates._ANSWER_S", 60)
    machine = replace(await joined(token, folder := tmp_path / "m2", MachineSettings("m2", SECOND)), started=True)
    machine.save(folder)
    pki_of(folder).issue(identity.member("m2"), ["m2", SECOND])
    cluster.members[1:], cluster.nodes = [JoinedReplica("m2", machine.peer, machine.client)], {"m1", "m2"}
    cluster.node_status = {
        "addresses": [{"type": "InternalIP", "address": SECOND}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": PORT + 4}},
    }
    replace(entrance._machine, endpoints=(machine.client,)).save(tmp_path / "m1")
    for name in ("replica/wal/log", "node/volumes/data/rows"):
        write_private(folder / name, name.encode())
    return folder


async def rotate(entrance, folder, number=1, steps=tuple(RotationStep)):
    """Replace the CA of the first machine. Return a token for the new one."""
    new = Authority.create(f"ca-{number}", now_ms=SystemClock().wall_ms()).pair
    for step in steps:
        rotation = Rotation(number, step, new.certificate.decode(), "")
        await follow_rotation(folder, MachineSettings("m1", FIRST, node=False), rotation, new.key.decode(), None)
    entrance._own.check()
    return JoinToken("ghijkl", "b" * 26, authority_digest(new.certificate))


async def return_with(token, folder):
    await readmit(folder, MachineSettings.load(folder), FIRST, token, print, is_forced=False)


async def test_a_repeated_join_leaves_an_accepted_member_alone(second, cluster, token):
    await return_with(token, second)
    assert (second / "replica/wal/log").exists()
    assert not cluster.revoked


@pytest.mark.parametrize("has_replica", [True, False])
async def test_an_old_join_line_that_names_a_left_out_machine_changes_nothing(second, entrance, token, has_replica):
    """Regression: the member took the retired CA of that machine for the newer one."""
    machine, new = MachineSettings.load(second), Authority.create("ca-1", now_ms=SystemClock().wall_ms()).pair
    for step in RotationStep:
        rotation = Rotation(1, step, new.certificate.decode(), "")
        await follow_rotation(second, replace(machine, node=False), rotation, new.key.decode(), None)
    replace(machine, replica=has_replica).save(second)
    before = {path: path.read_bytes() for path in second.rglob("*") if path.is_file()}
    await return_with(token, second)
    assert {path: path.read_bytes() for path in second.rglob("*") if path.is_file()} == before


async def test_a_revoked_machine_returns_only_with_a_newer_token(second, entrance, cluster, token):
    cluster.revoked = Revocations().revoking(names_of_machine("m2"), 5)
    entrance._own.learn(cluster.revoked)
    assert await expulsion_of(second, MachineSettings.load(second)) is Expulsion.REVOKED
    with pytest.raises(JoinError, match="revoked after this token was made"):
        await return_with(token, second)
    cluster.token_generation = 5
    await return_with(token, second)
    assert pki_of(second).revocations() == cluster.revoked
    assert cluster.nodes == {"m1", "m2"}, "its labels and taints stay"


async def test_a_machine_believes_only_a_proven_and_finished_rotation(second, first, entrance):
    machine = MachineSettings.load(second)
    await rotate(entrance, first, 1, [RotationStep.TRUST, RotationStep.SIGN])
    assert await expulsion_of(second, machine) is None
    await rotate(entrance, first, 2)
    assert await expulsion_of(second, machine) is Expulsion.LEFT_BEHIND
    save_proofs(first, f"not Base64\n{load_proofs(first).splitlines()[1]}")
    assert await expulsion_of(second, machine) is None


@pytest.mark.parametrize("seed", range(6))
async def test_a_left_out_replica_returns_with_its_volumes_through_any_crashes(
    second, first, entrance, cluster, token, monkeypatch, seed
):
    """Regression: the only advice was to uninstall the machine."""
    chance, new_token = random.Random(seed), await rotate(entrance, first)

    def crashing(function):
        return lambda old, new: function("" if chance.random() < 0.12 else old, new)

    for attempts_left in reversed(range(4)):
        with monkeypatch.context() as patch, suppress(*[ConfigError] * bool(attempts_left)):
            for name in ("replace", "rename") * bool(attempts_left):
                patch.setattr(os, name, crashing(getattr(os, name)))
            await return_with(new_token, second)
        assert (second / "node/volumes/data/rows").read_text() == "node/volumes/data/rows"
        assert len(list(second.glob("replica/**/wal/log"))) == 1
    assert not is_removed(second)
    assert not (second / "replica/wal").exists()
    assert Reloader(pki_of(second).admin).authorities == pki_of(first).ca.read_bytes()
    assert [one.name for one in cluster.members] == ["m1", ""]
    assert is_own_token(second, token), "its first set-up line still starts it"


async def test_an_unmounted_disk_of_the_replica_costs_no_membership(second, cluster, token):
    (second / "replica").rename(second / "unmounted")
    with pytest.raises(JoinError, match="Mount its disk"):
        await return_with(token, second)
    assert not cluster.revoked
    cluster.lost.add("m2")
    await return_with(token, second)
    assert cluster.revoked


async def test_a_forced_rejoin_stops_the_machine_only_if_it_can_succeed_and_only_once(
    second, cluster, token, monkeypatch
):
    monkeypatch.setattr("controlplane.qd.machine.rejoin.stop_command", stop := Mock())
    rejoin = partial(readmit, second, MachineSettings.load(second), FIRST, token, print, is_forced=True)
    cluster.is_locked = True
    with pytest.raises(JoinError, match="holds the lock"):
        await rejoin()
    cluster.is_locked = False
    assert await rejoin()
    assert not await readmit(second, MachineSettings.load(second), FIRST, token, print, is_forced=True)
    assert stop.call_count == 1


@pytest.mark.usefixtures("entrance")
async def test_a_join_revokes_the_half_removed_machine_of_its_name(cluster, token, tmp_path):
    cluster.half_removed.add("m2")
    await joined(token, tmp_path / "m2", MachineSettings("m2", SECOND))
    assert [*cluster.revoked.generations] == names_of_machine("m2")
