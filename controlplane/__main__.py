"""``python -m controlplane``: run one replica until it is told to stop.

Exit codes: 0 stopped as asked, 1 the replica had to stop by itself (damaged state, a defect), 2 wrong configuration.

A flag's default is that of the setting it gives (``controlplane.replica.config``).
"""

from __future__ import annotations

import gc

from controlplane.base.host.system import exit_unless_linux

if __name__ == "__main__":
    exit_unless_linux("python -m controlplane")
    gc.disable()  # imports leave no garbage, and collections would take a tenth of the start

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import click

from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.processes.process import LEVELS, raise_open_files_limit, setup_logging, uncollected, version
from controlplane.base.security.plaintext import insecure_option
from controlplane.controllers.autoscaler_settings import AutoscalerSettings, autoscaler_options
from controlplane.external_etcd.config import LEASE_TTL_S, PASSWORD_VARIABLE, StoreConfig, read_password
from controlplane.raft.reserve import RESERVE_BYTES
from controlplane.recovery.config import INTERVAL_MS, KEEP, SNAPSHOT_EVERY, BackupConfig, KeepRules, parse_age_s
from controlplane.replica.config import DEFAULTS, AuditConfig, ReplicaConfig, parse_dial, parse_initial_cluster
from controlplane.transport.server import FRONTS, Front
from controlplane.transport.tls import TlsFiles

F = TypeVar("F", bound=Callable[..., Any])

_DIRECTORY = click.Path(path_type=Path, file_okay=False)
_FILE = click.Path(path_type=Path, dir_okay=False)


def _show_version(context: click.Context, _parameter: click.Parameter, asked: bool) -> None:
    if asked:
        click.echo(f"quarterdeck, version {version()}")
        context.exit()


def _setting(flag: str, **options: Any) -> Callable[[F], F]:
    """A flag of the same name as a field of :class:`ReplicaConfig`, with that one's default."""
    return click.option(flag, default=DEFAULTS[flag.removeprefix("--").replace("-", "_")], **options)


@click.command(context_settings={"help_option_names": ["-h", "--help"], "show_default": True})
@click.option("--name", required=True, help="This replica's name in the initial cluster.")
@click.option("--data-dir", type=_DIRECTORY, help="Log and snapshots; needed without --store.")
@click.option("--initial-cluster", required=True, help="NAME=PEER@CLIENT@METRICS,... of every member, HOST:PORT each.")
@_setting("--initial-cluster-state", type=click.Choice(["new", "existing"]), help="existing: join a running cluster.")
@click.option("--join", default="", help="Client HOST:PORT,... of running replicas; by default the initial cluster's.")
@click.option("--dial", multiple=True, metavar="PEER=INSTEAD", help="Reach that peer through a proxy; repeatable.")
@click.option("--listen-peer", default="", metavar="HOST:PORT", help="Bind this, if peers use another address.")
@click.option("--listen-client", default="", metavar="HOST:PORT", help="The same for clients.")
@click.option("--listen-metrics", default="", metavar="HOST:PORT", help="The same for the HTTP port.")
@_setting("--cluster-token", help="Name of the cluster, the same on all members.")
@_setting("--heartbeat-ms", help="Interval of the leader's heartbeats; may double while nobody writes.")
@_setting("--election-ms-min", help="Shortest election timeout.")
@_setting("--election-ms-max", help="Longest election timeout.")
@_setting("--service-cidr", help="Address range of Services.")
@_setting("--cluster-cidr", help="Pod addresses; each node gets a /24.")
@_setting(
    "--node-heartbeat-ms", type=int, help="Interval of the agents' heartbeats; by default 500, more above 100 nodes."
)
# Until its upgrade, a running `qd server` of 0.9.0 restarts the installed replica with this flag.
@click.option("--private-metrics", is_flag=True, hidden=True, expose_value=False)
@_setting("--shutdown-delay-ms", help="Serve this long after SIGTERM, until proxies use the other replicas.")
@_setting("--shutdown-grace-ms", help="Then wait this much longer for open requests, such as watches; up to 60000.")
@_setting("--snapshot-entries", help="Log entries between two snapshots of a small state.")
@click.option(
    "--disk-reserve-bytes",
    default=RESERVE_BYTES,
    show_default=True,
    help="Disk space reserved for the log, so that writes continue on a full disk; 0 is none.",
)
@_setting("--quota-backend-bytes", help="Largest size of the state in bytes; -1 is no limit.")
@_setting("--max-request-bytes", help="Largest write in bytes, up to 3 MiB.")
@_setting("--auto-compaction-mode", type=click.Choice(["periodic", "revision"]))
@_setting(
    "--auto-compaction-retention", help="History to keep: a time such as 1h, or a number of revisions; 0 keeps all."
)
@click.option("--archive", help="Directory or URL (s3://…) for backups: periodic snapshots and the log.")
@click.option(
    "--archive-interval-ms",
    default=INTERVAL_MS,
    help="Longest delay until a write is archived; 0: archive snapshots only.",
)
@click.option(
    "--archive-snapshot-every", default=SNAPSHOT_EVERY, help="Time between two snapshots, such as 15m or 6h; 0 is none."
)
@click.option(
    "--archive-by",
    type=click.Choice(["leader", "all"]),
    default="leader",
    help="Who archives the log: the leader, or all replicas if each has its own archive.",
)
@click.option("--archive-keep", default=str(KEEP), help="Snapshots to keep, with the log after them.")
@click.option(
    "--archive-recipients",
    type=_FILE,
    help="File of public keys (qd snapshot keygen) that encrypt all backups. A URL needs it.",
)
@click.option("--encryption-provider-config", type=_FILE, help="EncryptionConfiguration for stored objects.")
@click.option(
    "--lost-encryption-keys", default="", metavar="PROVIDER:NAME,...", help="Start without these keys, which are lost."
)
@click.option("--audit-policy-file", type=_FILE, help="Policy (audit.k8s.io/v1) that selects the requests to log.")
@click.option("--audit-log-path", help="File of the audit log, as JSON lines; - is standard output.")
@click.option("--audit-log-maxsize", default=100, help="Size in megabytes at which the audit log is rotated.")
@click.option("--audit-log-maxbackup", default=0, help="Number of old audit logs to keep; 0 keeps all.")
@click.option("--audit-log-maxage", default=0, help="Days to keep old audit logs; 0 keeps them for ever.")
@_setting(
    "--cloud-provider", envvar="QUARTERDECK_CLOUD_PROVIDER", help="local, or MODULE:CLASS (docs/operating/cloud.md)."
)
@click.option("--cloud-config", type=_FILE, envvar="QUARTERDECK_CLOUD_CONFIG", help="The provider's settings.")
@click.option(
    "--local-folder",
    type=click.Path(path_type=Path, file_okay=False, exists=True),
    envvar="QUARTERDECK_LOCAL_FOLDER",
    hidden=True,
    help="The folder of the local cluster that this replica belongs to.",
)
@_setting(
    "--controllers",
    envvar="QUARTERDECK_CONTROLLERS",
    help="Controllers to run, as for kube-controller-manager: *,-job-controller.",
)
@autoscaler_options
@_setting(
    "--disable-admission-plugins",
    envvar="QUARTERDECK_DISABLE_ADMISSION_PLUGINS",
    help="Admission steps to switch off, as for kube-apiserver: ServiceAccount,DefaultStorageClass.",
)
@click.option(
    "--scheduler/--no-scheduler",
    default=DEFAULTS["scheduler"],
    envvar="QUARTERDECK_SCHEDULER",
    help="Run the scheduler, or leave this to another program.",
)
@_setting("--log-level", type=click.Choice(LEVELS))
@_setting("--grpc-front", type=click.Choice(FRONTS), help="Implementation of gRPC: ours, or grpcio.")
@click.option("--non-voting", is_flag=True, help="Serve all requests as a learner; see `qd member add --non-voting`.")
@click.option("--tls-ca", type=_FILE, help="CA certificate (PEM) of peers, clients and agents; turns TLS on.")
@click.option("--tls-cert", type=_FILE, help="This member's certificate.")
@click.option("--tls-key", type=_FILE, help="Private key of --tls-cert.")
@insecure_option
@click.option("--accept-tokens", is_flag=True, help="With TLS: accept service account tokens instead of certificates.")
@click.option("--store", help="Keep the state in this etcd cluster instead: etcd://HOST:PORT,HOST:PORT.")
@click.option("--store-ca", type=_FILE, help="Its CA certificate (PEM); turns TLS on.")
@click.option("--store-cert", type=_FILE, help="Client certificate for that etcd.")
@click.option("--store-key", type=_FILE, help="Private key of --store-cert.")
@click.option("--store-user", default="", help="User name for that etcd.")
@click.option(
    "--store-password-file", type=_FILE, help=f"File with the password; or set the variable {PASSWORD_VARIABLE}."
)
@click.option("--await-start", is_flag=True, hidden=True, help="Touch nothing before a line comes on standard input.")
@click.option("--store-lease-s", default=LEASE_TTL_S, help="How long a silent replica keeps its leadership there.")
@click.option("--version", is_flag=True, expose_value=False, is_eager=True, callback=_show_version, help="Show it.")
def main(
    name: str,
    data_dir: Path | None,
    initial_cluster: str,
    initial_cluster_state: str,
    join: str,
    dial: tuple[str, ...],
    listen_peer: str,
    listen_client: str,
    listen_metrics: str,
    cluster_token: str,
    heartbeat_ms: int,
    election_ms_min: int,
    election_ms_max: int,
    service_cidr: str,
    cluster_cidr: str,
    node_heartbeat_ms: int | None,
    shutdown_delay_ms: int,
    shutdown_grace_ms: int,
    snapshot_entries: int,
    disk_reserve_bytes: int,
    quota_backend_bytes: int,
    max_request_bytes: int,
    auto_compaction_mode: str,
    auto_compaction_retention: str,
    archive: str | None,
    archive_interval_ms: int,
    archive_snapshot_every: str,
    archive_by: str,
    archive_keep: str,
    archive_recipients: Path | None,
    encryption_provider_config: Path | None,
    lost_encryption_keys: str,
    audit_policy_file: Path | None,
    audit_log_path: str | None,
    audit_log_maxsize: int,
    audit_log_maxbackup: int,
    audit_log_maxage: int,
    cloud_provider: str,
    cloud_config: Path | None,
    local_folder: Path | None,
    controllers: str,
    disable_admission_plugins: str,
    scheduler: bool,
    log_level: str,
    grpc_front: Front,
    tls_ca: Path | None,
    tls_cert: Path | None,
    tls_key: Path | None,
    insecure_without_tls: bool,
    accept_tokens: bool,
    non_voting: bool,
    store: str | None,
    store_ca: Path | None,
    store_cert: Path | None,
    store_key: Path | None,
    store_user: str,
    store_password_file: Path | None,
    await_start: bool,
    store_lease_s: int,
    **pod_autoscaler: str,
) -> None:
    """Run one control-plane replica."""
    setup_logging(log_level)
    raise_open_files_limit()
    try:
        external = None
        if store is not None:
            external = StoreConfig.parse(
                store, ca=store_ca, cert=store_cert, key=store_key, user=store_user,
                password=read_password(store_password_file) if store_user else "", lease_ttl_s=store_lease_s,
            )  # fmt: skip
        elif data_dir is None:
            raise ConfigError("--data-dir is missing: give the directory for this replica's log and snapshots")
        backup = None
        if archive is not None:
            every_s = parse_age_s(archive_snapshot_every) if archive_snapshot_every != "0" else 0
            keep = KeepRules.parse(archive_keep)
            backup = BackupConfig(
                archive, archive_interval_ms, every_s, keep, archive_recipients, archive_by == "leader"
            )
        if (audit_policy_file is None) != (audit_log_path is None):
            raise ConfigError("--audit-policy-file and --audit-log-path must be given together")
        audit = None
        if audit_policy_file is not None and audit_log_path is not None:
            audit = AuditConfig(
                audit_policy_file, audit_log_path, audit_log_maxsize, audit_log_maxbackup, audit_log_maxage
            )
        config = ReplicaConfig(
            name=name,
            data_dir=data_dir or Path(),
            initial_cluster=parse_initial_cluster(initial_cluster),
            cluster_token=cluster_token,
            heartbeat_ms=heartbeat_ms,
            election_ms_min=election_ms_min,
            election_ms_max=election_ms_max,
            service_cidr=service_cidr,
            cluster_cidr=cluster_cidr,
            node_heartbeat_ms=node_heartbeat_ms,
            shutdown_delay_ms=shutdown_delay_ms,
            shutdown_grace_ms=shutdown_grace_ms,
            snapshot_entries=snapshot_entries,
            disk_reserve_bytes=disk_reserve_bytes,
            quota_backend_bytes=quota_backend_bytes,
            max_request_bytes=max_request_bytes,
            auto_compaction_mode=auto_compaction_mode,
            auto_compaction_retention=auto_compaction_retention,
            log_level=log_level,
            grpc_front=grpc_front,
            store=external,
            store_lease_s=store_lease_s,
            initial_cluster_state=initial_cluster_state,
            join=tuple(filter(None, join.split(","))),
            tls=TlsFiles.of(tls_ca, tls_cert, tls_key),
            insecure_without_tls=insecure_without_tls,
            accept_tokens=accept_tokens,
            non_voting=non_voting,
            dial=parse_dial(dial),
            listen_peer=listen_peer,
            listen_client=listen_client,
            listen_metrics=listen_metrics,
            backup=backup,
            encryption_provider_config=encryption_provider_config,
            lost_encryption_keys=tuple(filter(None, lost_encryption_keys.split(","))),
            audit=audit,
            cloud_provider=cloud_provider,
            cloud_config=cloud_config,
            local_folder=local_folder,
            controllers=controllers,
            disable_admission_plugins=disable_admission_plugins,
            scheduler=scheduler,
            pod_autoscaler=AutoscalerSettings.parse(pod_autoscaler),
        )
        config.validate()
        # gRPC's C core would say the same again, in its own words, before our message.
        os.environ.setdefault("GRPC_VERBOSITY", "NONE")
        # Imported modules stay in memory, so collections would find nothing. They took an eighth of the start.
        with uncollected():
            from controlplane.replica.app import run

            gc.freeze()

        if await_start and sys.stdin.readline() != "start\n":
            raise ConfigError("the process that prepares this replica's data has exited before it was done")
        run(config)
    except ConfigError as error:
        click.echo(f"quarterdeck: {error}", err=True)
        sys.exit(2)
    except QuarterdeckError as error:
        click.echo(f"quarterdeck: replica {name} stopped: {error}", err=True)
        sys.exit(1)


if __name__ == "__main__":
    gc.freeze()
    gc.enable()
    main()
