"""``python -m tools.bench.fronts``: measure the cost of an empty call on each gRPC server that ``transport`` could use.

A server process answers immediately and stores nothing. Clients send puts of 1 KB and wait for the answers. The results
are the calls per second, and the server's processor time for each call. This is the cost of the gRPC server alone. The
load is our own closed loop, or `etcdctl check perf`, whose Go clients also send pings and window updates.

``h2`` is this project's server. It is compiled if the folder of ``make native`` is in PYTHONPATH. ``grpcio`` is the
reference, which a replica can use instead. Both run with the interceptor that every replica has. The other servers run
without it: ``grpcio-sync`` is grpc's server with threads, and ``native`` is the server of the package
``pygrpc-native``, if that is installed.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent import futures
from contextlib import asynccontextmanager
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Final

import grpc
import psutil
import uvloop

from controlplane.local.ports import free_port
from controlplane.pb.etcd import rpc_pb2
from controlplane.transport.server import Front, ServerOptions, new_server
from tools.bench.checkperf import LOADS, SECONDS, check_perf
from tools.bench.load import closed_loop, keep_alives, put_of

__all__ = ["main"]

_THREADS: Final = 16
_VALUE_BYTES: Final = 1_024
_ADDRESS: Final = "127.0.0.1"
_KV: Final = "etcdserverpb.KV"
_LEASE: Final = "etcdserverpb.Lease"
_ALIVE: Final = rpc_pb2.LeaseKeepAliveResponse(ID=1, TTL=600)


def _services(*, threads: bool) -> dict[str, dict[str, grpc.RpcMethodHandler[Any, Any]]]:
    """Return the methods that the loads call, by service and method. They are plain functions for a server with
    threads, and coroutines otherwise."""

    def unary(request: Any, response: Any) -> grpc.RpcMethodHandler[Any, Any]:
        async def answer_soon(_request: Any, _context: Any) -> Any:
            return response

        answer = (lambda _request, _context: response) if threads else answer_soon
        return grpc.unary_unary_rpc_method_handler(answer, request.FromString, type(response).SerializeToString)

    async def keep_alive_soon(requests: AsyncIterator[Any], _context: Any) -> AsyncIterator[Any]:
        async for _ in requests:
            yield _ALIVE

    def keep_alive(requests: Iterator[Any], _context: Any) -> Iterator[Any]:
        return (_ALIVE for _ in requests)

    stream = grpc.stream_stream_rpc_method_handler(
        keep_alive if threads else keep_alive_soon,
        rpc_pb2.LeaseKeepAliveRequest.FromString,
        rpc_pb2.LeaseKeepAliveResponse.SerializeToString,
    )
    return {
        _KV: {
            "Put": unary(rpc_pb2.PutRequest, rpc_pb2.PutResponse()),
            "Range": unary(rpc_pb2.RangeRequest, rpc_pb2.RangeResponse()),
            "DeleteRange": unary(rpc_pb2.DeleteRangeRequest, rpc_pb2.DeleteRangeResponse()),
        },
        _LEASE: {
            "LeaseGrant": unary(rpc_pb2.LeaseGrantRequest, rpc_pb2.LeaseGrantResponse(ID=1, TTL=600)),
            "LeaseKeepAlive": stream,
        },
    }


# -- the servers ---------------------------------------------------------------------------------------------------


def _equip(server: Any, port: int, *, threads: bool) -> None:
    for service, handlers in _services(threads=threads).items():
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, handlers),))
        server.add_registered_method_handlers(service, handlers)
    server.add_insecure_port(f"{_ADDRESS}:{port}")


async def _serve_loop(server: Any, port: int) -> None:
    _equip(server, port, threads=False)
    await server.start()
    _ready()
    await server.wait_for_termination()


def _serve_threads(server: Any, port: int) -> None:
    _equip(server, port, threads=True)
    server.start()
    _ready()
    server.wait_for_termination()


async def _ours(front: Front, port: int) -> None:
    await _serve_loop(new_server(ServerOptions(front=front)), port)


async def _native(port: int) -> None:
    await _serve_loop(import_module("pygrpc_native.aio").server(), port)


_SERVERS: Final[dict[str, Callable[[int], None]]] = {
    "h2": lambda port: uvloop.run(_ours("h2", port)),
    "grpcio": lambda port: uvloop.run(_ours("grpcio", port)),
    "grpcio-sync": lambda port: _serve_threads(
        grpc.server(futures.ThreadPoolExecutor(_THREADS), options=[("grpc.so_reuseport", 0)]), port
    ),
    "native": lambda port: uvloop.run(_native(port)),
}


def _ready() -> None:
    sys.stdout.write("ready\n")
    sys.stdout.flush()


# -- the measurement -----------------------------------------------------------------------------------------------


@asynccontextmanager
async def _running(kind: str, port: int) -> AsyncIterator[psutil.Process]:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-P", "-m", "tools.bench.fronts", "--serve", kind, "--port", str(port),
        stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    assert process.stdout is not None
    try:
        if await process.stdout.readline() != b"ready\n":
            raise RuntimeError(f"the server {kind} did not start")
        yield psutil.Process(process.pid)
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def _measure(kind: str, load: str, clients: int, seconds: float, port: int) -> tuple[float, float]:
    """Return the calls per second, and the server's processor time for each call in microseconds."""
    endpoint = f"{_ADDRESS}:{port}"
    async with _running(kind, port) as server:
        await closed_loop([endpoint], clients, 1.0, put_of(1_000, _VALUE_BYTES, seed=1))
        before = server.cpu_times()
        if load == "unary":
            sample = await closed_loop([endpoint], clients, seconds, put_of(1_000, _VALUE_BYTES, seed=1))
            if sample.errors:
                raise RuntimeError(f"{kind}: {sample.errors[0]}")
            calls, rate = len(sample.latencies_s), sample.per_second
        elif load == "stream":
            sample = await keep_alives([endpoint], clients, seconds)
            calls, rate = len(sample.latencies_s), sample.per_second
        else:
            rate = (await check_perf([endpoint], load)).writes_per_s
            calls = int(rate * SECONDS)
        after = server.cpu_times()
    spent = after.user + after.system - before.user - before.system
    return rate, 1e6 * spent / max(1, calls)


def main(argv: Sequence[str] | None = None) -> int:
    """Print one line for each server and load. The exit code is 0, or 1 if a server or a load failed, or 130 after
    Ctrl-C."""
    parser = argparse.ArgumentParser(prog="python -m tools.bench.fronts", description=__doc__)
    parser.add_argument("--front", action="append", choices=list(_SERVERS), help="measure only this server; repeatable")
    parser.add_argument(
        "--load", action="append", choices=["unary", "stream", *LOADS],
        help="stream: one long call for each client; s, m, l, xl: etcdctl check perf",
    )  # fmt: skip
    parser.add_argument("--clients", type=int, default=64, help="number of connections of our own load")
    parser.add_argument("--seconds", type=float, default=5.0, help="duration of our own load")
    parser.add_argument("--repeat", type=int, default=1, help="number of rounds; the servers take turns")
    parser.add_argument("--port", type=int, default=0, help="port of the server; default: a free one")
    parser.add_argument("--serve", choices=list(_SERVERS), help=argparse.SUPPRESS)
    options = parser.parse_args(argv)
    here = [kind for kind in _SERVERS if kind != "native" or find_spec("pygrpc_native")]
    if set(options.front or ()) - set(here):
        parser.error("--front native: the package pygrpc-native is not installed")
    try:
        if options.serve:
            _SERVERS[options.serve](options.port)
        else:
            _table(options.front or here, options)
    except KeyboardInterrupt:
        return 130
    except RuntimeError as error:
        sys.stderr.write(f"fronts: {error}\n")
        return 1
    return 0


def _table(kinds: Sequence[str], options: argparse.Namespace) -> None:
    sys.stdout.write(f"{'load':8} {'front':12} {'calls/s':>8} {'server us/call':>15}\n")
    for _ in range(options.repeat):
        for load in options.load or ["unary", "stream"]:
            for kind in kinds:
                port = options.port or free_port()
                rate, cost = asyncio.run(_measure(kind, load, options.clients, options.seconds, port))
                sys.stdout.write(f"{load:8} {kind:12} {rate:8,.0f} {cost:15.0f}\n")
                sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
