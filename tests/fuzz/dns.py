"""The DNS server gives each query a well-formed answer or none, also if another resolver sends garbage."""

from __future__ import annotations

import asyncio

from controlplane.pb.k8s.core_v1_pb2 import Service
from node.dns import dns_message as dns
from node.dns.cluster_names import ClusterNames
from node.dns.dns_server import DnsServer
from tests.fuzz.support import CUT, on_loop
from tests.unit.node.dns.cluster_names_support import Known

_SERVICES = Known(
    Service(metadata={"name": "web"}, spec={"clusterIP": "10.0.0.1", "ports": [{"name": "http", "port": 80}]}),
    Service(metadata={"name": "alias"}, spec={"type": "ExternalName", "externalName": "test"}),
)
_QUESTIONS = {
    "web.default.svc.cluster.local": dns.A,
    "alias.default.svc.cluster.local": dns.A,
    "_http._tcp.web.default.svc.cluster.local": dns.SRV,
    "10-0-0-2.default.pod.cluster.local": dns.A,
    "1.0.0.10.in-addr.arpa": dns.PTR,
}
_QUERIES = [dns.query(1, tuple(name.split(".")), kind) for name, kind in _QUESTIONS.items()]
_QUERIES += [one[:11] + b"\1" + one[12:] + b"\0\0\x29\x10" + bytes(7) for one in _QUERIES]  # with EDNS
_RECORD = dns.DnsRecord(("test",), dns.A, 5, bytes(4))
_UPSTREAM = dns.reply(dns.read_question(dns.query(1, ("test",), dns.A)), dns.NO_ERROR, [_RECORD], bytes_max=512)
SEEDS = [one + CUT + _UPSTREAM for one in _QUERIES]


@on_loop
async def check(data: bytes) -> None:
    query, _, upstream = data.partition(CUT)

    class Server(DnsServer):
        async def _forward(self, data: bytes, *, tcp: bool) -> bytes:
            return upstream if dns.answers(upstream, data) else b""

    server = Server(ClusterNames(_SERVICES), "127.0.0.1", 5353, synced=lambda: asyncio.sleep(0), upstreams=list)
    answer = await server.answer(query, tcp=False)
    if answer and answer is not upstream:
        assert answer[:2] == query[:2]
        _, addresses = dns.addresses_in(answer, dns.A)
        assert all(len(address) == 4 for _, address in addresses)
        if len(answer) > 12:  # a refusal has only a header
            assert dns.answers(answer, query)
            assert len(answer) <= dns.read_question(query).udp_bytes_max
