"""A client, the metrics and the audit log see the same HTTP code, and only overload asks the client to try again."""

from __future__ import annotations

from collections import Counter

from prometheus_client import REGISTRY

from controlplane.api.metrics import REQUESTS
from controlplane.pb.etcd.rpc_pb2 import NOSPACE, AlarmRequest
from tests.unit.api.support import Cluster
from tests.unit.rest.server_support import MAPS, Site, config_map
from tests.waiting import eventually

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


def requests() -> Counter[str]:
    found: Counter[str] = Counter()
    for sample in (sample for family in REQUESTS.collect() for sample in family.samples):
        found["{verb} {resource}/{subresource} {code}".format(**sample.labels)] += int(sample.value)
    return found


async def test_every_request_counts_once_with_its_code() -> None:
    async with Site() as site:
        before = requests()
        for body in (config_map("a"), config_map("b"), b"{"):
            await site.ask("POST", MAPS, body)
        await site.ask("DELETE", MAPS)
        await site.ask("GET", f"{MAPS}/a/invented")
        await site.ask("GET", "/api/v1/namespaces/default/pods/p/log")  # this replica has no agents
        (await site.http.get(site.url("/api/v1/watch/configmaps"))).close()
        await eventually(lambda: (requests() - before).total() >= 7, timeout_s=30)
    assert requests() - before == {
        "POST configmaps/ 201": 2, "POST configmaps/ 400": 1, "DELETE configmaps/ 200": 1, "GET / 404": 1,
        "CONNECT pods/log 501": 1, "WATCH configmaps/ 200": 1,
    }  # fmt: skip


async def test_an_invalid_timeout_is_refused_on_every_kind_of_path() -> None:
    async with Site() as site:
        for path in ("/version", "/readyz", "/apis", "/openapi/v3", MAPS):
            for timeout, code in (("soon", 400), ("0s", 200), ("3m", 200)):
                async with site.http.get(site.url(f"{path}?timeout={timeout}")) as answer:
                    assert (answer.status, "invalid timeout" in await answer.text()) == (code, code == 400)


async def test_admission_refuses_a_new_object_before_its_resource_version_does() -> None:
    copied = {"metadata": {"name": "a", "resourceVersion": "7"}}
    async with Site() as site:
        assert (await site.ask("POST", MAPS.replace("default", "missing"), copied))[0] == 404
        assert (await site.ask("POST", MAPS, copied))[0] == 400
