"""The environment variables that tell containers about the Services of their namespace."""

from __future__ import annotations

from controlplane.base.clock import ManualClock
from controlplane.base.errors import Code
from controlplane.client.interface import UnavailableError
from node.kubelet.service_links import ServiceLinks, links_to
from tests.fakes.api import FakeApi
from tests.unit.node.proxy.table_support import service
from tests.unit.node.support import make_pod


def test_a_service_has_the_variables_that_kubernetes_gives_it() -> None:
    web = service("my-web", ip="127.96.0.9", port=80)
    web.spec.ports[0].name = "http"
    web.spec.ports.add(port=53, protocol="UDP")
    assert links_to([web, service("headless", ip="None")]) == {
        "MY_WEB_SERVICE_HOST": "127.96.0.9",
        "MY_WEB_SERVICE_PORT": "80",
        "MY_WEB_SERVICE_PORT_HTTP": "80",
        "MY_WEB_PORT": "tcp://127.96.0.9:80",
        "MY_WEB_PORT_80_TCP": "tcp://127.96.0.9:80",
        "MY_WEB_PORT_80_TCP_PROTO": "tcp",
        "MY_WEB_PORT_80_TCP_PORT": "80",
        "MY_WEB_PORT_80_TCP_ADDR": "127.96.0.9",
        "MY_WEB_PORT_53_UDP": "udp://127.96.0.9:53",
        "MY_WEB_PORT_53_UDP_PROTO": "udp",
        "MY_WEB_PORT_53_UDP_PORT": "53",
        "MY_WEB_PORT_53_UDP_ADDR": "127.96.0.9",
    }


async def test_a_pod_is_told_of_its_own_namespace_unless_it_wants_none_and_during_an_outage() -> None:
    api = FakeApi(ManualClock())
    await api.create(service("web", ip="127.96.0.9"))
    links, pod = ServiceLinks(api, api.clock), make_pod("a")
    told = await links.get(pod)
    assert told["WEB_SERVICE_HOST"] == "127.96.0.9"
    api.clock.advance(2)
    api.fail_next("list", UnavailableError(Code.UNAVAILABLE, "no leader"))
    assert await links.get(pod) == told
    pod.metadata.namespace = "other"
    assert await links.get(pod) == {}
    pod.metadata.namespace, pod.spec.enableServiceLinks = "default", False
    assert await links.get(pod) == {}
