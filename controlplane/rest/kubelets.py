"""Calls from replicas to kubelets: logs, commands, port forwarding and resource usage.

The replica presents its own certificate, and the kubelet asks the API whether its holder may call. A kubelet usually
signs its serving certificate itself, so this certificate is not verified. kube-apiserver has the same default.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from typing import Any, Final
from urllib.parse import quote, urlencode

import aiohttp
from multidict import CIMultiDict

from controlplane.api.destinations import Destinations, unavailable
from controlplane.base.errors import Code
from controlplane.base.formats.json_limits import parse_json
from controlplane.base.formats.times import time_s
from controlplane.base.limits import MIB
from controlplane.kube.encoding.jsonpb import time_text
from controlplane.kube.errors import ApiError, NotFoundError, bad_request
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.rest.kubelet_streams import SpdyConnection, run_command, run_forward
from controlplane.rest.relay import HttpRelay, Outgoing, raw_connection
from controlplane.transport.tls import Reloader

__all__ = ["Kubelets"]

#: Time limit for the head of an answer, and for the text of a refusal.
_ANSWER_S: Final = 30.0
_SUMMARY_BYTES_MAX: Final = 2 * MIB
#: The interval at which a kubelet measures its containers.
_WINDOW_MS: Final = 10_000
#: The last second of the year 9999.
_TIME_S_MAX: Final = 253_402_300_799

_Query = Sequence[tuple[str, object]]


class Kubelets:
    """Calls the HTTPS ports of kubelets; implements ``api.nodes.running.AgentCalls``."""

    def __init__(self, destinations: Destinations, tls: Reloader | None) -> None:
        self._destinations = destinations
        self._tls = tls
        self._relay = HttpRelay()
        #: The serial number of the replica's certificate, and the context that presents it.
        self._context: tuple[int, ssl.SSLContext] | None = None

    async def close(self) -> None:
        """Close all connections."""
        await self._relay.close()

    def client_context(self) -> ssl.SSLContext | None:
        """Return the context that presents the replica's certificate, or None without TLS. Raises ApiError."""
        if self._tls is None:
            return None
        if self._context is None or self._context[0] != self._tls.certificate.serial:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            try:
                context.load_cert_chain(self._tls.files.cert, self._tls.files.key)
            except OSError as error:
                raise unavailable(f"the control-plane replica cannot load its certificate: {error}") from error
            self._context = self._tls.certificate.serial, context
        return self._context[1]

    async def ask(self, node: Node, method: str, request: Any, *, timeout_s: float) -> api_pb2.UsageResponse:
        """Call ``Usage``, the only method with a single answer that a kubelet has."""
        name, body = node.metadata.name, bytearray()
        if method != "Usage":
            raise ApiError(Code.UNIMPLEMENTED, f"the kubelet of node {name} has no method {method}")
        try:
            query = [("only_cpu_and_memory", "true")]
            async with asyncio.timeout(timeout_s), self._call(node, ("stats", "summary"), query) as answer:
                async for data in answer.content.iter_any():
                    body += data
                    if len(body) > _SUMMARY_BYTES_MAX:
                        raise unavailable(f"the statistics of node {name} exceed {_SUMMARY_BYTES_MAX} bytes")
            return api_pb2.UsageResponse(nodes=[_usage_of(name, parse_json(body))])
        except TimeoutError as error:
            raise unavailable(f"the kubelet of node {name} does not answer within {timeout_s:g} s") from error
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            raise unavailable(f"the kubelet of node {name} has no complete statistics") from error

    def stream(self, node: Node, method: str, request: Any) -> AsyncGenerator[Any]:
        """Call ``Logs``, ``Exec`` or ``Forward``."""
        calls: Mapping[str, Any] = {"Logs": self._logs, "Exec": self._exec, "Forward": self._forward}
        answers: AsyncGenerator[Any] = calls[method](node, request)
        return answers

    async def _logs(self, node: Node, request: api_pb2.LogsRequest) -> AsyncGenerator[api_pb2.LogChunk]:
        query: list[tuple[str, object]] = [
            (flag, "true") for flag in ("follow", "previous", "timestamps") if getattr(request, flag)
        ]
        if request.HasField("tail_lines"):
            query.append(("tailLines", request.tail_lines))
        if request.HasField("limit_bytes"):
            query.append(("limitBytes", request.limit_bytes))
        if request.since_ms > 0:
            query.append(("sinceTime", time_text(min(request.since_ms // 1000, _TIME_S_MAX))))
        async with self._call(node, ("containerLogs", request.namespace, request.pod, request.container), query) as log:
            async for data in log.content.iter_any():
                yield api_pb2.LogChunk(data=data)

    async def _exec(self, node: Node, inputs: AsyncIterator[Any]) -> AsyncGenerator[api_pb2.ExecOutput]:
        start = (await anext(inputs)).start
        flags = {"input": start.stdin, "output": True, "error": not start.tty, "tty": start.tty}
        query = [*(("command", word) for word in start.command), *((name, "1") for name, on in flags.items() if on)]
        path = ("exec" if start.command else "attach", start.namespace, start.pod, start.container)
        async with (
            self._call(node, path, query, protocol="v4.channel.k8s.io") as answer,
            aclosing(run_command(SpdyConnection(*raw_connection(answer)), start, inputs)) as outputs,
        ):
            async for output in outputs:
                yield output

    async def _forward(self, node: Node, inputs: AsyncIterator[Any]) -> AsyncGenerator[api_pb2.ForwardOutput]:
        start = (await anext(inputs)).start
        if not 0 < start.port < 65_536:
            raise bad_request(f"port {start.port}: must be between 1 and 65535")
        async with (
            self._call(node, ("portForward", start.namespace, start.pod), (), protocol="portforward.k8s.io") as answer,
            aclosing(run_forward(SpdyConnection(*raw_connection(answer)), start.port, inputs)) as outputs,
        ):
            async for output in outputs:
                yield output

    @asynccontextmanager
    async def _call(
        self, node: Node, path: Sequence[str], query: _Query, *, protocol: str = ""
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send a request and yield its successful answer. With ``protocol``, upgrade the connection to SPDY."""
        name = node.metadata.name
        destination = await self._destinations.of_node(name)
        url = "".join(f"/{quote(part, safe='')}" for part in path) + (f"?{urlencode(query)}" if query else "")
        upgrade = {"Connection": "Upgrade", "Upgrade": "SPDY/3.1", "X-Stream-Protocol-Version": protocol}
        method, headers, success = ("POST", upgrade, 101) if protocol else ("GET", {}, 200)
        outgoing = Outgoing(destination, method, url, CIMultiDict(headers), tls=self.client_context())
        async with AsyncExitStack() as stack:
            stack.enter_context(self._relay.slot(destination.address))
            try:
                async with asyncio.timeout(_ANSWER_S):
                    answer = await stack.enter_async_context(self._relay.send(outgoing))
                    if answer.status != success:
                        raise _refusal(name, answer.status, await answer.content.read(1000))
            except TimeoutError as error:
                raise unavailable(f"the kubelet of node {name} does not answer within {_ANSWER_S:g} s") from error
            yield answer


def _refusal(node: str, status: int, body: bytes) -> ApiError:
    text = body.decode(errors="replace").strip()
    if status == 404:
        return NotFoundError(
            Code.NOT_FOUND, text or f"node {node} has no such pod, container or file", reason="NotFound"
        )
    if status == 400:
        return bad_request(text)
    advice = "; its clientCAFile must contain the cluster's CA" if status == 401 else ""
    return unavailable(f"the kubelet of node {node} answers with status {status}: {text}{advice}")


def _usage_of(node: str, summary: Any) -> api_pb2.NodeUsage:
    """Convert a kubelet's statistics. Containers that are not measured yet are left out."""
    cpu, memory = summary["node"]["cpu"], summary["node"]["memory"]
    usage = api_pb2.NodeUsage(
        node=node,
        at_ms=int(time_s(cpu["time"]) * 1000),
        window_ms=_WINDOW_MS,
        cpu_nanocores=cpu["usageNanoCores"],
        memory_bytes=memory["workingSetBytes"],
    )
    for pod in summary.get("pods") or ():
        for container in pod.get("containers") or ():
            cpu, memory = container.get("cpu") or {}, container.get("memory") or {}
            if "usageNanoCores" in cpu and "workingSetBytes" in memory:
                usage.containers.add(
                    namespace=pod["podRef"]["namespace"],
                    pod=pod["podRef"]["name"],
                    container=container["name"],
                    cpu_nanocores=cpu["usageNanoCores"],
                    memory_bytes=memory["workingSetBytes"],
                )
    return usage
