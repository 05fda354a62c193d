"""Without TLS, programs stay on loopback addresses."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from controlplane.base.errors import ConfigError
from controlplane.base.security.plaintext import INSECURE_FLAG, check_loopback
from controlplane.replica.config import ReplicaConfig, parse_initial_cluster
from controlplane.transport.tls import TlsFiles

MEMBERS = "r1=127.0.0.1:1@127.0.0.1:2@127.0.0.1:3,r2=127.0.0.2:4@127.0.0.2:5@127.0.0.2:6"
REPLICA = ReplicaConfig("r1", Path("data"), parse_initial_cluster(MEMBERS))


def test_loopback_addresses_and_unused_settings_pass() -> None:
    check_loopback(["127.0.0.1:0", "127.9.8.7:1", "[::1]:1", "localhost:1", ""])


@pytest.mark.parametrize("host", ["192.0.2.1", "0.0.0.0", "[::]", "0", "m1", "localhost.example", "127.0.0.1.example"])
def test_other_addresses_wildcards_and_names_are_refused(host: str) -> None:
    with pytest.raises(ConfigError, match=f"not a loopback address.*--tls-ca.*{INSECURE_FLAG}"):
        check_loopback([f"{host}:7410"])


@pytest.mark.parametrize(
    "changes",
    [
        *({name: "0.0.0.0:1"} for name in ("listen_peer", "listen_client", "listen_metrics")),
        *(
            {"initial_cluster": parse_initial_cluster(MEMBERS.replace(own, "192.0.2.1:9"))}
            for own in ("127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3", "127.0.0.2:4")
        ),
        {"dial": (("127.0.0.2:4", "192.0.2.1:9"),)},
        {"join": ("192.0.2.1:9",), "initial_cluster_state": "existing"},
    ],
)
def test_each_address_of_a_replica_needs_loopback_tls_or_the_flag(changes) -> None:
    config = replace(REPLICA, **changes)
    with pytest.raises(ConfigError, match="not a loopback address"):
        config.validate()
    replace(config, tls=TlsFiles(Path("ca"), Path("cert"), Path("key"))).validate()
    insecure = replace(config, insecure_without_tls=True)
    insecure.validate()
    assert INSECURE_FLAG in insecure.join_flags()
