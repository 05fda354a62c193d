"""Finds out why a replica or an agent is silent, by asking its HTTP port.

The cluster sees only silence. But a machine without power does not answer, a kernel refuses connections to a process
that has ended, and accepts those to a process that hangs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import closing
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
    try:
        async with asyncio.timeout(_ANSWER_S):
            reader, writer = await asyncio.open_connection(*split_address(endpoint))
    except ConfigError, ValueError:
        return ""
    except ConnectionRefusedError:
        return "its machine answers, but the process does not run"
    except OSError:
        return f"{endpoint} does not answer: the machine has no power, or the network fails or blocks this port"
    answer = b""
    try:
        with closing(writer):
            writer.write(b"GET /readyz/disk HTTP/1.0\r\n\r\n")
            async with asyncio.timeout(_ANSWER_S):
                while more := await reader.read(_ANSWER_BYTES_MAX - len(answer)):
                    answer += more
    except OSError:
        return "its machine accepts a connection, but the process hangs"
    return answer.decode(errors="replace").partition("[-]disk failed: ")[2].partition("\n")[0]
