"""Revoked names on their way between the store, a replica's file and its ports."""

import random

import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest
from grpc_health.v1.health_pb2_grpc import HealthStub

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.security.identity import member, user
from controlplane.base.security.revocations import REVOKED_NAMES_MAX, Revocations
from controlplane.etcd.kv import LocalKV
from controlplane.local.pki import ADMIN, Pki
from controlplane.replica.revoked_names import RevocationFollower
from controlplane.store.store import Store
from controlplane.transport.authorization import RevocationInterceptor
from controlplane.transport.channel import new_channel
from controlplane.transport.server import HealthService, ServerOptions, listen, new_server
from controlplane.transport.tls import Reloader, TlsFiles
from tests.fakes.raft import FakeRaft

BOB = user("bob")


def empty_store():
    store = Store()
    return LocalKV(FakeRaft(store), store)


@pytest.mark.parametrize("seed", range(5))
def test_a_revocation_ends_all_earlier_certificates_and_their_renewals_whatever_the_clock_says(tmp_path, seed):
    pki, chance = Pki.create(tmp_path), random.Random(seed)
    expected = [(pki.issue(BOB).certificate, False)]
    for action in chance.choices(["issue", "renew", "revoke"], k=15):
        if action == "issue":
            expected.append((pki.issue(BOB).certificate, False))
        elif action == "renew":
            expected.append((pki.renew(pki.files(BOB).cert).certificate, expected[-1][1]))
        else:
            pki.revocations().revoking(["bob"], chance.randrange(10)).add_to(pki.revoked_names)
            expected = [(one, True) for one, _ in expected]
        assert [(one, one.is_revoked_by(pki.revocations())) for one, _ in expected] == expected


async def test_a_replica_writes_its_revocations_back_after_a_restore_and_only_its_cluster_follows(tmp_path):
    pki, stranger = Pki.create(tmp_path / "own"), Reloader(Pki.create(tmp_path / "other").admin)
    (tmp_path / "ca.crt").write_bytes(pki.ca.read_bytes())
    of_second = TlsFiles(tmp_path / "ca.crt", pki.admin.cert, pki.admin.key)
    Revocations({"bob": 7}).add_to(pki.revoked_names)
    restored = empty_store()
    for tls in (Reloader(pki.admin), Reloader(of_second), stranger):
        await RevocationFollower(restored, tls, SystemClock()).merge()
    assert (Reloader(of_second).revocations, stranger.revocations) == (Revocations({"bob": 7}), Revocations())


@pytest.mark.parametrize("front", ["h2", "grpcio"])
async def test_open_and_new_connections_of_a_revoked_user_are_refused(tmp_path, front):
    pki = Pki.create(tmp_path)
    tls = Reloader(pki.ensure(member("r1"), ["127.0.0.1"]))
    server = new_server(ServerOptions(front=front), interceptors=[RevocationInterceptor(tls)] * (front == "grpcio"))
    await HealthService(server, ()).set_serving(True)
    address = f"127.0.0.1:{listen(server, '127.0.0.1:0', tls)}"
    await server.start()
    opened, later, admin = (
        new_channel(address, credentials=Reloader(pki.ensure(one, ()))) for one in (BOB, BOB, ADMIN)
    )
    async with opened, later, admin:
        await HealthStub(opened).Check(HealthCheckRequest(), wait_for_ready=True)
        tls.learn(Revocations({"bob": 1}))
        for channel in (opened, later):
            with pytest.raises(grpc.aio.AioRpcError):
                await HealthStub(channel).Check(HealthCheckRequest())
        await HealthStub(admin).Check(HealthCheckRequest(), wait_for_ready=True)
    await server.stop(0)


@pytest.mark.parametrize("text", ["", "[]", '{"version": 2}', '{"version": 1, "generations": {"bob": "1"}}'])
def test_a_process_does_not_start_with_a_list_that_it_cannot_read(tmp_path, text):
    pki = Pki.create(tmp_path)
    pki.revoked_names.write_text(text)
    with pytest.raises(ConfigError, match=r"ca\.crt\.revoked"):
        Reloader(pki.admin)


def test_a_full_list_takes_no_further_name():
    full = Revocations().revoking(map(str, range(REVOKED_NAMES_MAX)), 1)
    assert full.revoking(["0"], 1).generation_of("0") == 2
    with pytest.raises(ConfigError, match="at most"):
        full.revoking(["bob"], 1)
