"""``qd store move`` replaces the credentials of a running replica, on a real etcd."""

from __future__ import annotations

import shlex
import subprocess

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.security.identity import member
from controlplane.base.security.pki import Authority
from controlplane.replica.moving.saved import load_store, save_access
from tests.e2e.support import QD
from tests.integration.guarded_etcd import PASSWORD, guarded_etcd
from tests.integration.replica_on_etcd import Replica

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.needs("etcd", "etcd-server"),
    pytest.mark.needs("etcdctl", "etcd-client"),
]


@pytest.fixture(scope="module")
def etcd(tmp_path_factory):
    with guarded_etcd(tmp_path_factory.mktemp("etcd")) as made:
        yield made


@pytest.fixture(scope="module")
def replica(etcd):
    save_access(etcd.folder / "r1", etcd.config(user="control", password=PASSWORD).access())
    made = Replica(etcd)
    try:
        made.create("first")
        yield made
    finally:
        made.stop()


def qd(replica, *words):
    return subprocess.run([QD, f"--endpoints={replica.client}", *words], capture_output=True, text=True, check=False)


def test_status_warns_of_an_expiring_certificate_until_its_advice_is_followed(etcd, replica, tmp_path):
    cert, key = tmp_path / "cert", tmp_path / "key"
    issuer = Authority.load(etcd.tls.ca, etcd.folder / "ca.key")
    issuer.issue(member("solo"), names=["127.0.0.1"], now_ms=SystemClock().wall_ms(), days=3).save(cert, key)
    moved = qd(replica, "store", "move", *etcd.options(), f"--store-cert={cert}", f"--store-key={key}", "--yes")
    assert moved.returncode == 0, moved.stderr
    assert "the client certificate for etcd expires" in qd(replica, "status").stdout

    (finding,) = (one for one in replica.status().findings if one.cause == "etcd_certificate")
    files = iter([etcd.tls.ca, etcd.tls.cert, etcd.tls.key, etcd.folder / "password"])
    _, *advice = (next(files) if word == "FILE" else word for word in shlex.split(finding.remedy.split("`")[1]))
    assert qd(replica, *advice, "--yes").returncode == 0
    assert all(one.cause != "etcd_certificate" for one in replica.status().findings)
    assert replica.ask("GET", "/first")[0] == 200


@pytest.mark.parametrize(
    ("user", "writes", "reads", "lacks"),
    [
        ("reader", [], ["/"], "/quarterdeck/"),
        ("half", ["/quarterdeck/"], [], "/registry/"),
        ("narrow", ["/quarterdeck/", "/registry/q"], ["/"], "/registry/"),
    ],
)
def test_a_user_with_too_few_permissions_does_not_replace_the_working_one(etcd, replica, user, writes, reads, lacks):
    etcd.add_user(user, *writes)
    for prefix in reads:
        etcd.etcdctl("role", "grant-permission", "--prefix=true", user, "read", prefix)
    refused = qd(replica, "store", "move", *etcd.options(), f"--store-user={user}", "--yes")
    assert load_store(etcd.folder / "r1").etcd.user == "control"
    assert refused.returncode == 1
    assert f"readwrite {lacks}" in " ".join(refused.stderr.split())
    assert replica.ask("GET", "/first")[0] == 200
    replica.create(user)
