"""Finds out why a replica or an agent is silent, by asking its HTTP port.

The cluster sees only silence. But a machine without power does not answer, a kernel refuses connections to a process
that has ended, and accepts those to a process that hangs.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.base.processes.options import split_address
from controlplane.kube.objects import AGENT_HTTP_PORT, node_is_suspect
from controlplane.pb.k8s.core_v1_pb2 import Node

__all__ = ["agent_endpoints", "symptom_of"]

_ANSWER_S: Final = 0.8
_NODES_MAX: Final = 20
_ANSWER_BYTES_MAX: Final = 4096


def agent_endpoints(nodes: Iterable[Node]) -> dict[str, str]:
    """Return the HTTP endpoints of the first silent agents, by the names of their nodes."""
    found: dict[str, str] = {}
    for node in filter(node_is_suspect, nodes):
        port = node.metadata.annotations.get(AGENT_HTTP_PORT, "")
        host = next((one.address for one in node.status.addresses if one.type == "InternalIP"), "")
        if host and port and len(found) < _NODES_MAX:
            found[node.metadata.name] = f"{host}:{port}"
    return found


async def symptom_of(endpoint: str) -> str:
    """Describe the process with this HTTP endpoint. Empty if nothing is wrong with it, or the endpoint is invalid."""
    # These imports are slow, and a healthy cluster does not need them.
    import aiohttp
    from yarl import URL

    timeout = aiohttp.ClientTimeout(total=2 * _ANSWER_S, connect=_ANSWER_S, sock_read=_ANSWER_S)
    body = b""
    try:
        host, port = split_address(endpoint)
        url = URL.build(scheme="http", host=host, port=port, path="/readyz/disk")
        async with aiohttp.ClientSession(timeout=timeout) as http, http.get(url, allow_redirects=False) as answer:
            while more := await answer.content.read(_ANSWER_BYTES_MAX - len(body)):
                body += more
    except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
        if error.errno == errno.ECONNREFUSED:
            return "its machine answers, but the process does not run"
        return f"{endpoint} does not answer: the machine has no power, or the network fails or blocks this port"
    except OSError:  # includes the timeout
        return "its machine accepts a connection, but the process hangs"
    except ConfigError, ValueError, aiohttp.ClientError:
        return ""
    return body.decode(errors="replace").partition("[-]disk failed: ")[2].partition("\n")[0]
