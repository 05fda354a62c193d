"""The settings of a replica. Each rule is tested at its boundary."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from controlplane.__main__ import main
from controlplane.base.errors import ConfigError
from controlplane.external_etcd.config import StoreConfig
from controlplane.recovery.config import BackupConfig, KeepRules
from controlplane.replica.config import AuditConfig, ReplicaConfig, parse_dial, parse_initial_cluster

GOOD = ReplicaConfig(
    name="r1",
    data_dir=Path("unused"),
    initial_cluster=parse_initial_cluster(
        "r1=localhost:1@localhost:2@localhost:3,r2=localhost:4@localhost:5@localhost:6"
    ),
)


def test_the_defaults_are_valid() -> None:
    GOOD.validate()
    replace(GOOD, backup=BackupConfig("s3://bucket/prefix", recipients=Path("keys"))).validate()
    replace(GOOD, backup=BackupConfig("file:///srv/backups")).validate()
    replace(GOOD, backup=BackupConfig("folder", interval_ms=0, snapshot_every_s=0)).validate()
    assert GOOD.me.client == "localhost:2"


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({"name": "r9"}, "r9"),
        ({"heartbeat_ms": 4}, "heartbeat 4 ms"),
        ({"election_ms_min": 149}, "three heartbeats"),
        ({"election_ms_max": 500}, "election maximum"),
        ({"service_cidr": "127.128.0.0/24"}, "overlaps"),
        ({"service_cidr": "127.96.0.1/16"}, "service range"),
        ({"cluster_cidr": "127.128.0.0/25"}, "/24 or wider"),
        ({"node_heartbeat_ms": 99}, "node heartbeat"),
        ({"max_request_bytes": 0}, "request limit 0 bytes"),
        ({"max_request_bytes": 4 << 20}, "want 1 to 3145728"),
        ({"snapshot_entries": 99}, "snapshot entries"),
        ({"audit": AuditConfig(Path("x"), "-", log_maxsize=0)}, "--audit-log-maxsize 0"),
        ({"backup": BackupConfig("s3://bucket/x")}, "must be encrypted.*keygen.*--archive-recipients"),
        ({"backup": BackupConfig("simplecache::sftp://host/x")}, "must be encrypted"),
        ({"backup": BackupConfig("x", interval_ms=99)}, "archive interval 99 ms"),
        ({"backup": BackupConfig("x", snapshot_every_s=4)}, "snapshots every 4 s"),
        ({"backup": BackupConfig("x", keep=KeepRules())}, "no retention rule is set"),
        (
            {"backup": BackupConfig("x"), "store": StoreConfig.parse("etcd://localhost:1"), "data_dir": Path()},
            "--archive",
        ),
        ({"initial_cluster": parse_initial_cluster("r1=localhost:1@localhost:2@localhost:2")}, "address appears twice"),
        (
            {
                "initial_cluster": parse_initial_cluster(
                    "r1=localhost:1@localhost:2@localhost:3,r1=localhost:4@localhost:5@localhost:6"
                )
            },
            "name appears twice",
        ),
        (
            {
                "initial_cluster": parse_initial_cluster(
                    "r1=localhost:1@localhost:2@localhost:3,R_2=localhost:4@localhost:5@localhost:6"
                )
            },
            "R_2",
        ),
    ],
)
def test_a_wrong_setting_is_named(change: dict[str, object], named: str) -> None:
    with pytest.raises(ConfigError, match=named):
        replace(GOOD, **change).validate()  # type: ignore[arg-type]


@pytest.mark.parametrize("text", ["", "r1", "r1=localhost:1", "r1=localhost:1@localhost:2"])
def test_a_wrong_initial_cluster_shows_the_form(text: str) -> None:
    with pytest.raises(ConfigError, match="NAME=PEER@CLIENT@METRICS"):
        parse_initial_cluster(text)


def test_a_peer_is_dialled_elsewhere_if_it_is_said_so() -> None:
    assert parse_dial(["10.0.0.1:1=127.0.0.1:2"]) == (("10.0.0.1:1", "127.0.0.1:2"),)
    with pytest.raises(ConfigError, match="want PEER=INSTEAD"):
        parse_dial(["10.0.0.1:1"])


def test_a_replica_that_joins_is_told_every_setting_of_the_cluster(tmp_path: Path) -> None:
    """Regression: the command that `qd member add` printed lacked --archive and other settings. Once that replica led,
    nothing was archived."""
    assert GOOD.join_flags() == []
    backup = BackupConfig("s3://bucket/x", interval_ms=500, recipients=tmp_path / "keys")
    ours = replace(
        GOOD, heartbeat_ms=30, quota_backend_bytes=8 << 20, max_request_bytes=3 << 20, snapshot_entries=500,
        backup=backup, encryption_provider_config=tmp_path / "encryption.yaml",
        audit=AuditConfig(tmp_path / "policy.yaml", "-", log_maxage=7), accept_tokens=True,
    )  # fmt: skip
    seen: dict[str, ReplicaConfig] = {}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("controlplane.replica.app.run", lambda config: seen.update(joined=config))
        arguments = [
            "--name",
            "r1",
            "--data-dir",
            "unused",
            "--initial-cluster",
            "r1=localhost:1@localhost:2@localhost:3,r2=localhost:4@localhost:5@localhost:6",
        ]
        main.main([*arguments, *ours.join_flags()], standalone_mode=False)
    assert replace(seen["joined"], log_level=ours.log_level, disk_reserve_bytes=0) == ours  # these are its own
