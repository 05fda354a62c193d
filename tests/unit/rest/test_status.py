"""A client, the metrics and the audit log see the same HTTP code, and only overload asks the client to try again."""

from __future__ import annotations

from prometheus_client import REGISTRY

from controlplane.pb.etcd.rpc_pb2 import NOSPACE, AlarmRequest
from tests.unit.api.support import Cluster
from tests.unit.rest.server_support import MAPS, Site, config_map

SERVICES = "/api/v1/namespaces/default/services"


def counted(resource: str, code: int) -> float:
    return sum(
        sample.value
        for family in REGISTRY.collect()
        for sample in family.samples
        if sample.name == "apiserver_request_total"
        and (sample.labels["resource"], sample.labels["code"]) == (resource, str(code))
    )


async def test_a_full_store_is_a_server_error_that_clients_do_not_repeat() -> None:
    """Regression: it was 429 with Retry-After, so client-go sent each write eleven times, and no 5xx alert fired."""
    async with Site() as site:
        await site.cluster.kv.alarm(AlarmRequest.ACTIVATE, 1, NOSPACE)
        before = counted("configmaps", 500)
        async with site.http.post(site.url(MAPS), json=config_map("a")) as answer:
            status = await answer.json()
    assert (answer.status, status["code"], status["reason"]) == (500, 500, "InternalError")
    assert "database space exceeded" in status["message"]
    assert "Retry-After" not in answer.headers
    assert counted("configmaps", 500) == before + 1


async def test_a_full_range_of_service_addresses_is_a_server_error() -> None:
    async with Site(Cluster(service_cidr="127.96.0.0/28")) as site:
        codes = set()
        for number in range(16):
            service = {"metadata": {"name": f"s{number}"}, "spec": {"ports": [{"port": 80}]}}
            codes.add((await site.ask("POST", SERVICES, {"apiVersion": "v1", "kind": "Service", **service}))[0])
    assert codes == {201, 500}
