"""Leads the connections to headless Services through the agent, in the cluster of ``qd chaos app --dependencies``.

For each endpoint, DNS answers the address of a relay, which forwards the Service's TCP ports. The Service's own pods
get the real addresses, by which they may recognise each other.
"""

from __future__ import annotations

import ipaddress
import socket
import zlib
from dataclasses import replace
from typing import Final

from node.dns.dns_message import A, DnsRecord
from node.proxy.userspace import UserspaceProxy

__all__ = ["RELAYS", "relayed_record"]

#: No other part of a local cluster uses these addresses.
RELAYS: Final = ipaddress.IPv4Network("127.24.0.0/13")


async def relayed_record(proxy: UserspaceProxy, record: DnsRecord, client_ip: str) -> DnsRecord:
    """Return a record with the address of its relay, or unchanged if it needs none or cannot have one."""
    if record.type != A or len(record.name) < 5:
        return record
    (name, namespace), ip = record.name[-5:-3], socket.inet_ntoa(record.data)
    slices = proxy.slices(name, namespace)
    members = {address for one in slices for endpoint in one.endpoints for address in endpoint.addresses}
    ports = [port for one in slices for port in one.ports]
    if ip not in members or client_ip in members or {port.protocol or "TCP" for port in ports} != {"TCP"}:
        return record
    relay = RELAYS[zlib.crc32(f"{namespace}/{name}/{ip}".encode()) % RELAYS.num_addresses]
    try:
        for port in ports:
            await proxy.relay(f"{namespace}/{name}", str(relay), (ip, port.port))
    except OSError:  # a program listens on all addresses; the report names the Service as not tried
        return record
    return replace(record, data=relay.packed)
