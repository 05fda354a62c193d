"""With TLS, the series that name objects need a certificate."""

from __future__ import annotations

import aiohttp
import pytest
from prometheus_client import CollectorRegistry

from controlplane.base.security.identity import METRICS_READERS, member, user
from controlplane.local.pki import Pki
from controlplane.transport.ports.http import ObservabilityServer
from controlplane.transport.tls import Reloader

PUBLIC = [
    'apiserver_request_total{group="apps",resource="deployments"} 1',
    'apiserver_request_total{group="networking.k8s.io",resource="ingresses"} 1',
    'workqueue_depth{name="deployment"} 0',
]
PRIVATE = [
    'kube_pod_status_ready{namespace="shop",pod="db-0"} 1',
    'apiserver_request_total{group="shop.example",resource="orders"} 1',
    'apiserver_admission_webhook_fail_open_count_total{name="check.shop.example",type="admit"} 1',
    'apiserver_flowcontrol_dispatched_requests_total{flow_schema="shop",priority_level="shop"} 1',
]


@pytest.mark.parametrize(("groups", "shown"), [(None, PUBLIC), ((), PUBLIC), ((METRICS_READERS,), PUBLIC + PRIVATE)])
async def test_only_a_reader_of_metrics_gets_the_series_that_name_objects(tmp_path, groups, shown) -> None:
    async def series() -> bytes:
        return "".join(f"# HELP m{n} A metric.\n{line}\n" for n, line in enumerate(PUBLIC + PRIVATE)).encode()

    pki = Pki.create(tmp_path)
    tls = Reloader(pki.ensure(member("r1"), ["127.0.0.1"])).server("http/1.1")
    server = ObservabilityServer("127.0.0.1:0", {}, registry=CollectorRegistry(), more_metrics=series, tls=tls)
    context = groups is not None and Reloader(pki.ensure(user("bob", groups), [])).client
    await server.start()
    try:
        url = f"{'https' if context else 'http'}://127.0.0.1:{server.port}/metrics"
        async with aiohttp.request("GET", url, ssl=context) as answer:
            lines = (await answer.text()).splitlines()
    finally:
        await server.stop()
    assert [line for line in PUBLIC + PRIVATE if line in lines] == shown
