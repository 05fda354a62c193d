"""The client with which a machine calls its own replica."""

from __future__ import annotations

from pathlib import Path

import grpc
import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand
from controlplane.base.security import identity
from controlplane.base.security.pki import read_certificate
from controlplane.client.members_client import MembersClient
from controlplane.local.pki import ADMIN, Pki
from controlplane.pb.etcd import rpc_pb2
from controlplane.qd.machine.cluster import ClusterClient
from controlplane.transport.tls import Reloader


async def list_serial(_request: bytes, context: grpc.aio.ServicerContext[bytes, bytes]) -> bytes:
    """Answer with one member whose name is the serial number of the caller's certificate."""
    (pem,) = context.auth_context()["x509_pem_cert"]
    member = rpc_pb2.Member(name=str(read_certificate(pem).serial))
    return rpc_pb2.MemberListResponse(members=[member]).SerializeToString()


async def test_members_are_listed_with_the_renewed_certificate(tmp_path: Path) -> None:
    """The client kept its first certificate. After the replica had stopped accepting it, no machine could join."""
    pki = Pki.create(tmp_path)
    replica = Reloader(pki.ensure(identity.member("m1"), ["127.0.0.1"]))
    methods: dict[str, grpc.RpcMethodHandler[bytes, bytes]] = {
        "MemberList": grpc.unary_unary_rpc_method_handler(list_serial)
    }
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("etcdserverpb.Cluster", methods)])
    port = server.add_secure_port("127.0.0.1:0", replica.server_credentials())
    await server.start()
    cluster = ClusterClient(f"127.0.0.1:{port}", Reloader(pki.admin), clock=SystemClock(), rand=SystemRand())
    try:
        await cluster.replicas()
        renewed = pki.issue(ADMIN).certificate
        assert [one.name for one in await cluster.replicas()] == [str(renewed.serial)]
    finally:
        await cluster.close()
        await server.stop(None)


async def test_only_an_unstarted_member_with_the_given_address_is_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    removed: list[int] = []

    async def members(_client: MembersClient) -> list[rpc_pb2.Member]:
        return [
            rpc_pb2.Member(ID=1, name="m1", peerURLs=["https://m1:2380"], clientURLs=["https://m1:2379"]),
            rpc_pb2.Member(ID=2, peerURLs=["https://m2:2380"]),
            rpc_pb2.Member(ID=3, peerURLs=["https://m3:2380"]),
        ]

    async def remove(_client: MembersClient, member_id: int) -> None:
        removed.append(member_id)

    monkeypatch.setattr(MembersClient, "members", members)
    monkeypatch.setattr(MembersClient, "remove", remove)
    cluster = ClusterClient("127.0.0.1:0", Reloader(Pki.create(tmp_path).admin), clock=SystemClock(), rand=SystemRand())
    try:
        for peer in ("m1:2380", "m2:2380", "m4:2380"):
            await cluster.remove_unstarted(peer)
    finally:
        await cluster.close()
    assert removed == [2]
