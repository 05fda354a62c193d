"""Makes the configuration of Prometheus for a cluster.

The names of the jobs are those that kubernetes-mixin expects. ``replica/scrape_targets.py`` serves the targets.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import yaml

from controlplane.qd.local_cluster.cluster import EVERY_NAME
from controlplane.transport.tls import TlsFiles

__all__ = ["DASHBOARD", "RULES", "SERVER_NAME", "Discovery", "configuration"]

RULES: Final = "alerts.yml"
DASHBOARD: Final = "dashboard.json"
#: The certificate of every replica has this name.
SERVER_NAME: Final = "kubernetes"


@dataclass(frozen=True, slots=True)
class Discovery:
    """The sources of the targets: one address, or else several replicas.

    Attributes:
        address: the address of the API that leads to a running replica.
        ca: the authority of the replicas' certificates, if ``address`` uses TLS.
        replicas: the HTTP addresses of replicas, by name.
    """

    address: str = ""
    ca: Path | None = None
    replicas: Mapping[str, str] = field(default_factory=dict)

    def sources(self, targets: str) -> list[dict[str, Any]]:
        """Return the ``http_sd_configs`` for ``replicas`` or ``nodes``."""
        path, refresh = f"/prometheus/{targets}", {"refresh_interval": "5s"}
        if self.address and self.ca is not None:
            tls = {"ca_file": str(self.ca), "server_name": SERVER_NAME}
            return [{"url": f"https://{self.address}{path}", **refresh, "tls_config": tls}]
        if self.address:
            return [{"url": f"http://{self.address}{path}", **refresh}]
        return [
            {"url": f"http://{address}{path}?others={','.join(sorted(self.replicas.keys() - {name}))}", **refresh}
            for name, address in sorted(self.replicas.items())
        ]


def configuration(
    discovery: Discovery,
    *,
    cluster: str,
    rules: Path,
    interval_s: int,
    replica_interval_s: int | None = None,
    etcd: Sequence[str] = (),
    etcd_tls: TlsFiles | None = None,
    reader: TlsFiles | None = None,
) -> str:
    """Return the text of prometheus.yml.

    Args:
        cluster: the value of the label ``cluster``.
        interval_s, replica_interval_s: the scrape interval, and another one for the replicas and their store.
        etcd, etcd_tls: the members of an external store, and a client certificate for them.
        reader: the client certificate for private metrics.
    """

    def job(name: str, *relabeling: dict[str, Any], **settings: Any) -> dict[str, Any]:
        labeled = {"target_label": "cluster", "replacement": cluster.replace("$", "$$")}
        return {"job_name": name, **settings, "relabel_configs": [labeled, *relabeling]}

    def of_agents(name: str, path: str, **settings: Any) -> dict[str, Any]:
        return job(
            name,
            {"source_labels": ["node"], "target_label": "instance"},
            {"target_label": "metrics_path", "replacement": path},
            metrics_path=path,
            honor_labels=True,
            http_sd_configs=discovery.sources("nodes"),
            **_client_certificate(reader, server_name=EVERY_NAME),
            **settings,
        )

    # The series of containers are also in /metrics/cadvisor, and sums would count them twice.
    without_containers = {"source_labels": ["__name__"], "regex": "container_.*", "action": "drop"}
    often = {} if replica_interval_s is None else {"scrape_interval": f"{replica_interval_s}s"}
    jobs = [
        job(
            "kube-apiserver",
            **often,
            **_client_certificate(reader, server_name=EVERY_NAME),
            http_sd_configs=discovery.sources("replicas"),
        ),
        of_agents("kubelet", "/metrics"),
        of_agents("cadvisor", "/metrics/cadvisor"),
        of_agents("kubelet-resource", "/metrics/resource", metric_relabel_configs=[without_containers]),
    ]
    if etcd:
        jobs.append(
            job(
                "etcd",
                **often,
                static_configs=[{"targets": list(etcd)}],
                **_client_certificate(etcd_tls and etcd_tls.absolute()),
            )
        )
    intervals = {"scrape_interval": f"{interval_s}s", "evaluation_interval": f"{interval_s}s"}
    # An alert about missing targets has no series from which it could take the label.
    common = {**intervals, "external_labels": {"cluster": cluster}}
    whole = {"global": common, "rule_files": [str(rules)], "scrape_configs": jobs}
    return "# Written by qd prometheus.\n" + yaml.safe_dump(whole, sort_keys=False, default_flow_style=None, width=120)


def _client_certificate(files: TlsFiles | None, **more: str) -> dict[str, Any]:
    if files is None:
        return {}
    paths = {"ca_file": files.ca, "cert_file": files.cert, "key_file": files.key}
    return {"scheme": "https", "tls_config": {name: str(path) for name, path in paths.items()} | more}
