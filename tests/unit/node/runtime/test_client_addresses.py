"""A server in a pod's own network sees the address of its client, also without routed networks."""

from __future__ import annotations

from tests.unit.node.runtime.pod_networks_support import FIRST, SECOND, Host, host, serves
from tests.waiting import eventually

__all__ = ["host"]

LOGGING_SERVER = "echo $0 > /index.html; exec busybox httpd -vv -f -p {port} -h /"


async def test_a_server_sees_the_clients_pod_and_never_the_hosts_localhost(host: Host) -> None:
    server = await host.run(SECOND, LOGGING_SERVER)
    await serves(SECOND, host.port)  # from 127.0.0.1
    assert await host.prints(FIRST, f"busybox wget -qO- http://{SECOND}:{{port}}/") == f"{SECOND}\n"
    await eventually(lambda: FIRST in server.log_path.read_text())
    said = server.log_path.read_text()
    assert SECOND in said
    assert "127.0.0.1" not in said


async def test_the_interface_is_named_as_in_kubernetes(host: Host) -> None:
    assert " eth0:" in await host.prints(FIRST, "cat /proc/net/dev")
