"""The address of the API is stored in the cluster, and kubeconfigs use it."""

from __future__ import annotations

import pytest

from controlplane.base.errors import ConfigError
from controlplane.qd.machine.api_address import device_for, load_address
from controlplane.qd.machine.cluster import JoinedReplica
from controlplane.qd.machine.contexts import contexts_of
from tests.unit.qd.machine.api_address_support import Store, store_address

ADDRESS = "192.0.2.100:7410"


async def test_a_restored_cluster_does_not_take_the_address_of_the_original() -> None:
    store = Store()
    assert await load_address(store) == ""
    await store_address(store, ADDRESS)
    assert await load_address(store) == ADDRESS
    store.cluster_id = 2
    assert await load_address(store) == ""
    store.value = b"[1"
    assert await load_address(store) == ""


def test_a_loopback_address_cannot_move() -> None:
    with pytest.raises(ConfigError, match="is not in a network of this machine"):
        device_for("127.0.0.9")


def test_the_first_context_has_the_clusters_address_and_each_started_replica_has_one() -> None:
    replicas = [JoinedReplica("m1", "a:7412", "a:7410"), JoinedReplica("", "b:7412", "")]
    assert contexts_of(replicas, "") == {"m1": {"server": "https://a:7410"}}
    assert list(contexts_of(replicas, ADDRESS).items()) == [
        ("quarterdeck", {"server": f"https://{ADDRESS}", "tls-server-name": "kubernetes"}),
        ("m1", {"server": "https://a:7410"}),
    ]
