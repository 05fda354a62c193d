"""The client with which a machine calls its own replica."""

from __future__ import annotations

from pathlib import Path

import grpc

from controlplane.base import identity
from controlplane.base.clock import SystemClock
from controlplane.base.pki import read_certificate
from controlplane.base.rand import SystemRand
from controlplane.local.pki import ADMIN, Pki
from controlplane.machine.cluster import ClusterClient
from controlplane.pb.etcd import rpc_pb2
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
