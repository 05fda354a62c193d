"""Runs Prometheus for a local cluster, and makes the address of a graph that shows the death of a leader."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import Final
from urllib.parse import quote, urlencode

from controlplane.base.errors import ConfigError
from controlplane.local.ports import free_port, is_free
from controlplane.local.processes import Processes

__all__ = ["GRAPHS", "PORT_OFFSET", "PROMETHEUS", "find_program", "graph_url", "listen_address", "start"]

#: The name of the process, and of its folder in the cluster's folder.
PROMETHEUS: Final = "prometheus"
#: Its port is this far above the port base.
PORT_OFFSET: Final = 99
#: Who leads, who is up, and writes per second. The revision cannot count writes, because a restore makes it jump.
GRAPHS: Final = (
    'sum by (replica) (etcd_server_is_leader{job="kube-apiserver"} or quarterdeck_store_leading) # who leads',
    'sum by (replica) (up{job="kube-apiserver"}) # who is up',
    (
        'max(irate(etcd_server_proposals_committed_total{job="etcd"}[5s]))'
        " or sum(irate(quarterdeck_raft_entry_writes_sum[5s])) # writes per second"
    ),
)


def find_program() -> str:
    """Return the path of Prometheus. Raises ConfigError, which says how to install it."""
    program = shutil.which(PROMETHEUS)
    if program is None:
        raise ConfigError(
            "prometheus is not in the PATH. Install 2.42 or newer with `sudo apt install prometheus`, or download "
            "it from https://prometheus.io/download/"
        )
    return program


def listen_address(port_base: int) -> str:
    """Return the loopback address that follows from the port base, or another one if that is in use."""
    usual = f"127.0.0.1:{port_base + PORT_OFFSET}"
    return usual if is_free(usual) else f"127.0.0.1:{free_port()}"


def start(processes: Processes, program: str, config: Path, address: str) -> None:
    """Start Prometheus. It keeps its data beside the configuration."""
    argv = [
        program, f"--config.file={config}", f"--web.listen-address={address}",
        f"--storage.tsdb.path={config.with_name('data')}",
        "--storage.tsdb.retention.time=2d", "--storage.tsdb.retention.size=1GB",
    ]  # fmt: skip
    processes.start(PROMETHEUS, argv, env={"PATH": os.environ.get("PATH", os.defpath)}, cwd=config.parent)


def graph_url(address: str) -> str:
    """Return the address of the page with :data:`GRAPHS` for the last five minutes."""
    query = {
        f"g{number}.{name}": value
        for number, graph in enumerate(GRAPHS)
        for name, value in (("expr", graph), ("tab", 0), ("stacked", 1), ("range_input", "5m"))
    }
    return f"http://{address}/graph?{urlencode(query, quote_via=quote)}"
