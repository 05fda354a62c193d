"""Each record of Kubernetes' DNS specification, and the protocol's details, as ``dig`` reads them from the server."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator

import pytest

from node.dns.cluster_names import ClusterNames
from node.dns.dns_server import DnsServer
from tests.unit.node.dns.cluster_names_support import Known
from tests.unit.node.proxy.relay_support import free_port
from tests.unit.node.proxy.table_support import endpoint_slice, service

pytestmark = [pytest.mark.needs("dig", "bind9-dnsutils"), pytest.mark.slow]

SVC = "default.svc.cluster.local."
#: The arguments of dig, the response code, and the type and data of each record in the answer.
RECORDS = [
    ("dns-version.cluster.local TXT", "NOERROR", ['TXT "1.1.0"']),
    (f"web.{SVC} A", "NOERROR", ["A 10.3.0.1"]),
    ("WEB.Default.SVC.cluster.LOCAL A", "NOERROR", ["A 10.3.0.1"]),
    (f"web.{SVC} AAAA", "NOERROR", []),
    (f"six.{SVC} AAAA", "NOERROR", ["AAAA 2001:db8::1"]),
    (f"six.{SVC} A", "NOERROR", []),
    (f"_http._tcp.web.{SVC} SRV", "NOERROR", [f"SRV 0 100 80 web.{SVC}"]),
    (f"_http._udp.web.{SVC} SRV", "NXDOMAIN", []),
    (f"_tcp.web.{SVC} SRV", "NOERROR", []),
    (f"_._tcp.unnamed.{SVC} SRV", "NXDOMAIN", []),
    (f"unnamed.{SVC} SRV", "NOERROR", [f"SRV 0 100 80 unnamed.{SVC}"]),
    ("-x 10.3.0.1", "NOERROR", [f"PTR web.{SVC}"]),
    ("-x 2001:db8::1", "NOERROR", [f"PTR six.{SVC}"]),
    (f"db.{SVC} A", "NOERROR", ["A 10.3.1.1", "A 10.3.1.3"]),
    (f"db.{SVC} AAAA", "NOERROR", ["AAAA 2001:db8::2"]),
    (f"db-0.db.{SVC} A", "NOERROR", ["A 10.3.1.1"]),
    (f"db-0.db.{SVC} AAAA", "NOERROR", ["AAAA 2001:db8::2"]),
    (f"db-1.db.{SVC} A", "NXDOMAIN", []),
    (f"10-3-1-3.db.{SVC} A", "NOERROR", ["A 10.3.1.3"]),
    (f"_http._tcp.db.{SVC} SRV", "NOERROR", [f"SRV 0 50 8080 10-3-1-3.db.{SVC}", f"SRV 0 50 8080 db-0.db.{SVC}"]),
    (f"db.{SVC} SRV", "NOERROR", [f"SRV 0 50 8080 10-3-1-3.db.{SVC}", f"SRV 0 50 8080 db-0.db.{SVC}"]),
    (f"db-0.db.{SVC} SRV", "NOERROR", [f"SRV 0 100 8080 db-0.db.{SVC}"]),
    ("-x 10.3.1.1", "NOERROR", [f"PTR db-0.db.{SVC}"]),
    ("-x 2001:db8::2", "NOERROR", [f"PTR db-0.db.{SVC}"]),
    (f"empty.{SVC} A", "NXDOMAIN", []),
    (f"tolerant.{SVC} A", "NOERROR", ["A 10.3.2.1"]),
    (f"alias.{SVC} A", "NOERROR", ["A 10.3.0.1", f"CNAME web.{SVC}"]),
    (f"alias.{SVC} CNAME", "NOERROR", [f"CNAME web.{SVC}"]),
    ("192-0-2-1.default.pod.cluster.local A", "NOERROR", ["A 192.0.2.1"]),
    ("2001-db8--5.default.pod.cluster.local AAAA", "NOERROR", ["AAAA 2001:db8::5"]),
    ("192-0-2-256.default.pod.cluster.local A", "NXDOMAIN", []),
    ("cluster.local SOA", "NOERROR", ["SOA ns.dns.cluster.local. hostmaster.cluster.local. 1 7200 1800 86400 5"]),
    ("cluster.local NS", "NOERROR", ["NS ns.dns.cluster.local."]),
]


def cluster() -> Known:
    pets = endpoint_slice(("10.3.1.1", True), ("10.3.1.2", False), ("10.3.1.3", None), owner="db")
    pets_v6 = endpoint_slice(("2001:db8::2", True), owner="db")
    pets.endpoints[0].hostname, pets.endpoints[1].hostname, pets_v6.endpoints[0].hostname = "db-0", "db-1", "db-0"
    unnamed, tolerant = service("unnamed", ip="10.3.0.2"), service("tolerant", ip="None")
    unnamed.spec.ports[0].name = ""
    tolerant.metadata.annotations["service.alpha.kubernetes.io/tolerate-unready-endpoints"] = "true"
    many = endpoint_slice(*((f"10.3.3.{number}", True) for number in range(60)), owner="many")
    return Known(
        service("web", ip="10.3.0.1"),
        service("six", ip="2001:db8::1"),
        service("alias", ip="", type="ExternalName", externalName=f"web.{SVC}"),
        *(service(name, ip="None") for name in ("db", "empty", "many")),
        unnamed,
        tolerant,
        slices=[pets, pets_v6, many, endpoint_slice(("10.3.2.1", False), owner="tolerant")],
    )


@pytest.fixture
async def port() -> AsyncIterator[int]:
    number = free_port("127.0.0.1")
    server = DnsServer(ClusterNames(cluster()), "127.0.0.1", number, synced=lambda: asyncio.sleep(0), upstreams=list)
    await server.start()
    yield number
    await server.stop()


async def dig(port: int, *queries: str) -> list[str]:
    """Return the output for each query."""
    words = ["-r", "@127.0.0.1", "-p", str(port), "+time=60", *" ".join(queries).split()]
    process = await asyncio.create_subprocess_exec("dig", *words, stdout=asyncio.subprocess.PIPE)
    output = (await process.communicate())[0].decode()
    assert not re.search("malformed|extra bytes|mismatch|bad packet", output), output
    return output.split(";; ->>HEADER<<-")[1:]


def section(output: str, name: str) -> list[str]:
    lines = output.partition(f";; {name} SECTION:\n")[2].partition("\n\n")[0].splitlines()
    return sorted(" ".join(line.split()[3:]) for line in lines)


def flags(output: str) -> list[str]:
    return output.partition(";; flags:")[2].partition(";")[0].split()


@pytest.mark.parametrize("transport", ["+notcp", "+tcp", "+noedns"])
async def test_the_server_has_every_record_of_the_specification(port: int, transport: str) -> None:
    outputs = await dig(port, transport, *(query for query, _, _ in RECORDS))
    found = [
        (query, re.findall(r"status: (\w+)", output)[0], section(output, "ANSWER"))
        for (query, _, _), output in zip(RECORDS, outputs, strict=True)
    ]
    assert found == RECORDS
    for output in outputs:  # resolvers may cache a denial only if it has the SOA record
        assert section(output, "ANSWER") or section(output, "AUTHORITY")[0].startswith("SOA ")


async def test_srv_records_come_with_the_addresses_of_their_targets(port: int) -> None:
    (output,) = await dig(port, f"db.{SVC} SRV")
    assert section(output, "ADDITIONAL") == ["A 10.3.1.1", "A 10.3.1.3", "AAAA 2001:db8::2"]


async def test_a_datagram_has_as_many_records_as_the_client_accepts(port: int) -> None:
    """Regression: answers above 512 bytes had no records, so clients without TCP could not resolve the name."""
    sizes = "+noedns", "+bufsize=100", "+bufsize=700", "+bufsize=1232"
    outputs = await dig(port, "+ignore", *(f"many.{SVC} A {size}" for size in sizes))
    found = [(len(section(one, "ANSWER")), "tc" in flags(one)) for one in outputs]
    assert found == [(29, True), (28, True), (40, True), (60, False)]


async def test_an_answer_that_lacks_only_additional_records_is_not_truncated(port: int) -> None:
    (output,) = await dig(port, f"many.{SVC} SRV +ignore +bufsize=4096")
    assert (len(section(output, "ANSWER")), "tc" in flags(output)) == (60, False)
    assert len(section(output, "ADDITIONAL")) < 60


async def test_the_first_address_of_a_headless_service_varies(port: int) -> None:
    outputs = await dig(port, *(f"many.{SVC} A +qid={number}" for number in range(1, 4)))
    assert len({one.partition("ANSWER SECTION:")[2].split()[4] for one in outputs}) == 3


async def test_edns_is_answered_in_its_version_0(port: int) -> None:
    plain, signed, newer = await dig(port, f"web.{SVC} +noedns", f"web.{SVC} +dnssec", f"web.{SVC} +edns=1 +noednsneg")
    assert "EDNS" not in plain
    assert "EDNS: version: 0, flags: do;" in signed
    assert "status: BADVERS" in newer


async def test_a_query_that_is_not_supported_gets_an_answer_that_the_client_accepts(port: int) -> None:
    (output,) = await dig(port, f"web.{SVC} +opcode=status")
    assert "opcode: STATUS, status: NOTIMP" in output
