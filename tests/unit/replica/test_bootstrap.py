"""A leader works even if it cannot create the default objects."""

from __future__ import annotations

import subprocess

from controlplane.api.server import ApiServer
from controlplane.base.errors import Code
from controlplane.kube.errors import NotFoundError
from quarterdeck import cluster
from tests.e2e.support import QD, WEB


def test_a_refused_default_object_stops_neither_replica_nor_controllers(monkeypatch, caplog):
    """Regression: the leader ended if a client of etcd deleted all keys between two writes of the bootstrap."""
    bootstrap = ApiServer.bootstrap

    async def refused_at_the_end(self, **options):
        await bootstrap(self, **options)
        raise NotFoundError(Code.NOT_FOUND, 'namespaces "kube-system" not found')

    monkeypatch.setattr(ApiServer, "bootstrap", refused_at_the_end)
    with cluster() as running:
        subprocess.run([QD, "--endpoints", running.endpoint, "apply", "-f", WEB], check=True, capture_output=True)
        running.pods("app=web").wait_ready(6)
    assert "event=bootstrap-incomplete" in caplog.text
