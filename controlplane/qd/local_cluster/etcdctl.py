"""Runs etcdctl and etcdutl for a local cluster, with the right flags and environment."""

from __future__ import annotations

import shlex
import subprocess
from pathlib import Path

from controlplane.local.processes import ProcessError
from controlplane.qd.local_cluster import etcd
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.transport.tls import TlsFiles

__all__ = ["environment", "flags", "line", "run", "run_on_snapshot"]


def environment(cluster: LocalCluster) -> dict[str, str]:
    """Return the environment variables with which etcdctl connects to this cluster."""
    urls = (etcd.client_url(endpoint, tls=cluster.spec.tls) for endpoint in cluster.spec.kv_endpoints)
    found = {"ETCDCTL_API": "3", "ETCDCTL_ENDPOINTS": ",".join(urls)}
    if cluster.spec.tls:
        files = cluster.pki.admin.absolute()
        found |= {"ETCDCTL_CACERT": str(files.ca), "ETCDCTL_CERT": str(files.cert), "ETCDCTL_KEY": str(files.key)}
    return found


def line(cluster: LocalCluster) -> str:
    """Return the beginning of an etcdctl command line for this cluster, to show to the user. Paths are as the user gave
    them."""
    found = flags(*cluster.spec.kv_endpoints, tls=cluster.pki.admin if cluster.spec.tls else None)
    return f"ETCDCTL_API=3 etcdctl {shlex.join(found)}"


def flags(*endpoints: str, tls: TlsFiles | None) -> list[str]:
    """Return the flags with which etcdctl connects to these members. ``tls`` is the client certificate, if they use
    TLS."""
    urls = ",".join(etcd.client_url(endpoint, tls=tls is not None) for endpoint in endpoints)
    found = ["--endpoints", urls]
    return found if tls is None else [*found, "--cacert", str(tls.ca), "--cert", str(tls.cert), "--key", str(tls.key)]


def run(*arguments: str) -> str:
    """Run etcdctl and return its output.

    Raises:
        ConfigError: etcdctl is not installed.
        ProcessError: the command failed. The message contains its error output.
    """
    return _run(etcd.program("etcdctl"), *arguments)


def run_on_snapshot(command: str, file: Path, *arguments: str) -> str:
    """Run ``snapshot status`` or ``snapshot restore`` with the program that suits the installed etcd. Raises the same
    errors as :func:`run`."""
    return _run(etcd.snapshot_program(), "snapshot", command, str(file), *arguments)


def _run(program: str, *arguments: str) -> str:
    done = subprocess.run(
        [program, *arguments],
        env={**etcd.environment(), "ETCDCTL_API": "3"}, capture_output=True, text=True, check=False,
    )  # fmt: skip
    if done.returncode:
        raise ProcessError(f"{Path(program).name} {' '.join(arguments[:4])}: {(done.stderr or done.stdout).strip()}")
    return done.stdout
