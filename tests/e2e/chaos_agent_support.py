"""Runs a chaos agent for a local cluster."""

from __future__ import annotations

import subprocess
from pathlib import Path

import yaml

from controlplane.base.security import identity
from controlplane.qd.local_cluster.cluster import LocalCluster
from tests.e2e.support import QD, Qd, wait_until


class agent:  # noqa: N801 - it is used like a function
    """The chaos agent of this machine, which may strike every process of the cluster."""

    def __init__(self, qd: Qd, address: str) -> None:
        cluster = LocalCluster.open(qd.root)
        files = cluster.pki.ensure(identity.node("chaos-agent"), ["127.0.0.1"])
        start = [str(QD), "--folder", str(qd.root), "local", "start"]
        processes = {
            r.name: {
                "kind": "replica", "endpoint": r.client, "pid-file": str(qd.root / "run" / f"{r.name}.json"),
                "start": [*start, r.name], "data-dir": str(cluster.replica_dir(r.name)),
                "failpoints-file": str(qd.root / "run" / f"{r.name}.failpoints"),
            }
            for r in cluster.spec.replicas
        } | {
            n.name: {
                "kind": "node", "pid-file": str(qd.root / "run" / f"{n.name}.json"), "start": [*start, n.name],
                "state-dir": str(cluster.node_dir(n.name)),
            }
            for n in cluster.spec.nodes
        }  # fmt: skip
        raw = {"version": 1, "machine": "here", "state-dir": str(qd.folder / "agent"), "processes": processes}
        config = qd.folder / "agent.yaml"
        config.write_text(yaml.safe_dump(raw))
        self._log = (qd.folder / "agent.log").open("wb")
        self._argv = [
            str(QD), "chaos", "agent", "--config", str(config), "--listen", address, "--tls-ca", str(files.ca),
            "--tls-cert", str(files.cert), "--tls-key", str(files.key),
        ]  # fmt: skip

    def __enter__(self) -> None:
        self._child = subprocess.Popen(self._argv, stdout=self._log, stderr=self._log)
        log = Path(self._log.name)
        wait_until(lambda: "chaos agent up" in log.read_text() or self._child.poll() is not None, 60)
        assert self._child.poll() is None, log.read_text()

    def __exit__(self, *_: object) -> None:
        self._child.terminate()
        self._child.wait(30)
        self._log.close()
