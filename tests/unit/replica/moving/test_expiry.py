"""A replica warns before its certificates for etcd expire."""

from __future__ import annotations

import pytest

from controlplane.base.security.pki import Authority
from controlplane.external_etcd.config import StoreConfig
from controlplane.replica.moving.expiry import expiry_findings

NOW_S, DAY_S = 1_800_000_000, 86_400


def pem(*days):
    return b"".join(Authority.create("a", now_ms=NOW_S * 1000, days=one).pair.certificate for one in days)


@pytest.mark.parametrize(
    ("ca", "chain", "expected"),
    [
        ([], [], []),
        ([1, 90], [90], []),
        ([90], [90, 10], [("the client certificate for etcd expires", False)]),
        ([1], [], [("etcd's CA expired", True)]),
    ],
)
def test_the_first_end_in_a_chain_and_the_last_end_of_the_cas_count(ca, chain, expected):
    store = StoreConfig(("e1:2379",), pem(*ca), pem(*chain), user="qd", password="hunter2")
    found = [*expiry_findings("r1", store, NOW_S + 2 * DAY_S)]
    assert [(one.what.partition(" at ")[0], one.blocks_upgrade) for one in found] == expected
    assert "hunter2" not in repr(found)


def test_a_replica_with_flags_follows_its_files(tmp_path):
    store = StoreConfig(("e1:2379",), tmp_path / "ca")
    assert "cannot read" in next(expiry_findings("r1", store, NOW_S)).what
    store.ca.write_bytes(pem(3))
    assert "needs no restart" in next(expiry_findings("r1", store, NOW_S)).remedy
    store.ca.write_bytes(pem(90))
    assert not [*expiry_findings("r1", store, NOW_S)]
