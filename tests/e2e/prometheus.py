"""A real Prometheus for tests, and an application that gives every panel of the dashboard something to show."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from controlplane.base.host.low_ports import on_host
from controlplane.local.ports import free_port
from tests.e2e.support import PATIENCE_S, REPOSITORY, WEB, Qd, wait_until

_SHOP = """
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec:
  defaultBackend: {service: {name: web, port: {name: http}}}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: web}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}
  maxReplicas: 2
"""


def get(address: str, path: str, method: str = "GET", **headers: str) -> tuple[int, str]:
    """Return the status and the body of an answer. The status is 0 if nothing listens."""
    connection = HTTPConnection(address, timeout=PATIENCE_S)
    try:
        connection.request(method, path, headers=headers)
        answer = connection.getresponse()
        return answer.status, answer.read().decode()
    except ConnectionError:
        return 0, ""
    finally:
        connection.close()


class Prometheus:
    """A client of the Prometheus at ``address``."""

    def __init__(self, address: str) -> None:
        self.address = address

    def query(self, expression: str) -> list[dict[str, Any]]:
        """Return the present series of an expression, without those that are not a number."""
        status, body = get(self.address, f"/api/v1/query?{urlencode({'query': expression})}")
        assert status == 200, f"{expression}: {body}"
        return [series for series in json.loads(body)["data"]["result"] if series["value"][1] != "NaN"]

    def targets(self, job: str) -> list[str]:
        """Return the name and the health of each target of a job, such as ``r1 up``."""
        found = json.loads(get(self.address, "/api/v1/targets?state=active")[1])["data"]["activeTargets"]
        of_job = [(one["labels"], one["health"]) for one in found if one["labels"]["job"] == job]
        return sorted(f"{labels.get('replica', labels['instance'])} {health}" for labels, health in of_job)

    def wait_for_targets(self, job: str, *wanted: str) -> None:
        try:
            wait_until(lambda: self.targets(job) == sorted(wanted), PATIENCE_S)
        except AssertionError:
            assert self.targets(job) == sorted(wanted)


@contextmanager
def running_prometheus(config: Path) -> Iterator[Prometheus]:
    """Run Prometheus with its data and its log beside the configuration."""
    address = f"127.0.0.1:{free_port()}"
    argv = ["prometheus", f"--config.file={config}", f"--web.listen-address={address}", "--storage.tsdb.path=data"]
    log = config.with_name("prometheus.log")
    with log.open("a") as output, subprocess.Popen(argv, cwd=config.parent, stderr=output) as process:
        try:
            wait_until(lambda: process.poll() is not None or get(address, "/-/ready")[0] == 200, PATIENCE_S)
            assert process.poll() is None, log.read_text()
            yield Prometheus(address)
        finally:
            process.terminate()


def printed_configuration(qd: Qd, *options: str) -> Path:
    path = qd.folder / "prometheus.yml"
    path.write_text(qd.ok(*options, "prometheus").stdout)
    return path


def dashboard_queries() -> list[str]:
    panels = json.loads((REPOSITORY / "deploy/dashboard.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", ())]
    return [query.replace("$cluster", "local").replace("$__rate_interval", "1m") for query in queries]


def start_application(qd: Qd) -> None:
    """Run pods with an Ingress, an autoscaler and a volume, back them up, and try the backup."""
    manifest = qd.folder / "application.yaml"
    web = WEB.read_text().replace("replicas: 6", "replicas: 1")
    manifest.write_text("\n---\n".join((web, (REPOSITORY / "examples/storage.yaml").read_text(), _SHOP)))
    qd.ok("apply", "-f", str(manifest))
    qd.ok("backup", "enable", str(qd.folder / "place"))
    qd.ok("rollout", "status", "deployment/web")
    qd.ok("backup", "now")
    qd.ok("backup", "trial")


def ingress_address(qd: Qd) -> str:
    """Return the address at which the first node serves Ingresses."""
    host = json.loads((qd.root / "cluster.json").read_text())["nodes"][0]["listen"].partition(":")[0]
    return f"{host}:{on_host(host, 80)[1]}"
