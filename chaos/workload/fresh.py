"""The basic load of a run: writers, readers and one watcher on the key-value API, and clients of a Service.

Every operation is recorded. Its time includes its retries, and failed operations are recorded as failed. There is one
writer and one reader for each replica. Each starts with its own replica and uses it as long as it answers, so that
writes go through every replica. Operations start at fixed times (open loop), so a slow answer does not reduce the load
that follows.
"""

from __future__ import annotations

import asyncio
import socket
from typing import Final, Protocol

from chaos.cluster.target import TargetUrl
from chaos.history import Event, ListedKey, Listing, Op, Outcome, Recorder
from chaos.workload.pace import Pace, Process
from chaos.workload.url_client import RequestError, UrlClient
from controlplane.base.clock import Clock
from controlplane.base.rand import Rand
from controlplane.client import ApiError, EtcdClient, UnavailableError
from controlplane.client import etcd_client as etcd
from controlplane.client.endpoints import EndpointPool
from controlplane.pb.etcd import rpc_pb2

__all__ = [
    "RETRY_AFTER_S",
    "AcknowledgedKeys",
    "KeyValue",
    "KeyWatcher",
    "Reader",
    "ServiceClient",
    "Writer",
    "fetch",
    "read_prefix",
]

_PAGE: Final = 2_000
_RESUME_PAUSE_S: Final = 0.02
RETRY_AFTER_S: Final = 0.05


class KeyValue(Protocol):
    """The methods of :class:`~controlplane.client.EtcdClient` that writers and readers use."""

    pool: EndpointPool

    async def put(self, key: bytes, value: bytes) -> etcd.Outcome[rpc_pb2.PutResponse]: ...

    async def range(self, request: rpc_pb2.RangeRequest) -> rpc_pb2.RangeResponse: ...


class AcknowledgedKeys:
    """The newest acknowledged key of each writer, which readers then read."""

    def __init__(self) -> None:
        self._newest: dict[int, str] = {}
        self.revision = 0
        #: Number of acknowledged writes of all writers.
        self.acknowledged_total = 0

    def acknowledged(self, writer: int, key: str, revision: int) -> None:
        """Record a write that was acknowledged just now."""
        self._newest[writer] = key
        self.acknowledged_total += 1
        self.revision = max(self.revision, revision)

    def pick(self, reader: int, turn: int) -> str | None:
        """Choose a key to read. It comes from the other writers in turn, or from the reader's own writer if there is no
        other."""
        writers = sorted(writer for writer in self._newest if writer != reader) or sorted(self._newest)
        return self._newest[writers[turn % len(writers)]] if writers else None


class Writer:
    """Writes a new key with a new value in every time slot."""

    def __init__(
        self,
        number: int,
        prefix: str,
        client: KeyValue,
        board: AcknowledgedKeys,
        recorder: Recorder,
        pace: Pace,
        rand: Rand,
    ) -> None:
        self._number = number
        self._prefix = f"{prefix}w{number}/"
        self._client = client
        self._board = board
        self._process = Process(f"w{number}", recorder)
        self._pace = pace
        self._rand = rand
        self._sequence = 0

    async def run(self, stopping: asyncio.Event) -> None:
        """Write until ``stopping`` is set, and wait for the outstanding write."""
        while not stopping.is_set():
            await self._pace.slot()
            await self.write()

    async def write(self) -> None:
        """Write one key and record the operation."""
        self._sequence += 1
        key = f"{self._prefix}{self._sequence:07d}"
        value = f"w{self._number}-{self._sequence}-{self._rand.token(4).hex()}"

        def done(op_id: int, call_ns: int, return_ns: int, result: etcd.Outcome[rpc_pb2.PutResponse]) -> Op:
            outcome: Outcome = "ok"
            revision, error = 0, ""
            if isinstance(result, etcd.Acknowledged):
                revision = result.revision
                self._board.acknowledged(self._number, key, revision)
            elif isinstance(result, etcd.Failed):
                outcome, error = "fail", f"{result.code.name}: {result.message}"
            else:
                outcome, error = "info", result.reason
            return Op(
                op_id, self._process.name, "put", result.endpoint, key, call_ns, return_ns, outcome, value,
                revision=revision, error=error,
            )  # fmt: skip

        lost = Op(0, self._process.name, "put", self._client.pool.current, key, 0, 0, "info", value)
        await self._process.run(lambda: self._client.put(key.encode(), value.encode()), done, lost)


class Reader:
    """Reads keys whose write was just acknowledged to another client, with linearizable reads."""

    def __init__(self, number: int, client: KeyValue, board: AcknowledgedKeys, recorder: Recorder, pace: Pace) -> None:
        self._number = number
        self._client = client
        self._board = board
        self._process = Process(f"r{number}", recorder)
        self._pace = pace
        self._turn = 0

    async def run(self, stopping: asyncio.Event) -> None:
        """Read until ``stopping`` is set."""
        while not stopping.is_set():
            await self._pace.slot()
            await self.read()

    async def read(self) -> None:
        """Read one key and record the operation, if any key has been written."""
        key = self._board.pick(self._number, self._turn)
        self._turn += 1
        if key is None:
            return

        async def call() -> rpc_pb2.RangeResponse | ApiError:
            try:
                return await self._client.range(rpc_pb2.RangeRequest(key=key.encode()))
            except ApiError as error:
                return error

        def done(op_id: int, call_ns: int, return_ns: int, result: rpc_pb2.RangeResponse | ApiError) -> Op:
            name, endpoint = self._process.name, self._client.pool.current
            if isinstance(result, ApiError):
                error = f"{result.code.name}: {result.message}"
                return Op(op_id, name, "get", endpoint, key, call_ns, return_ns, "fail", error=error)
            kv = result.kvs[0] if result.kvs else None
            return Op(
                op_id, name, "get", endpoint, key, call_ns, return_ns, "ok",
                value=kv.value.decode() if kv else None,
                revision=result.header.revision,
                mod_revision=kv.mod_revision if kv else 0,
                version=kv.version if kv else 0,
            )  # fmt: skip

        await self._process.run(call, done)


class KeyWatcher:
    """One watch over all written keys during the whole run. It is resumed when a replica fails. If the revision at
    which it would resume is compacted, it lists all keys again."""

    def __init__(self, prefix: str, client: EtcdClient, recorder: Recorder, clock: Clock) -> None:
        self._prefix = prefix
        self._client = client
        self._recorder = recorder
        self._clock = clock
        self._segment = 0
        self._place = 0
        self._must_list = False

    async def begin(self) -> None:
        """List all keys before the first write. Raises ApiError."""
        await self._list()

    async def run(self) -> None:
        """Watch from the first listing on, until cancelled."""
        while True:
            try:
                if self._must_list:
                    await self._list()
                await self._follow()
            except UnavailableError:
                await self._clock.sleep(_RESUME_PAUSE_S)  # the client has switched to the next replica

    async def reached(self, revision: int, timeout_s: float) -> bool:
        """Wait until all events up to this revision have been received. Return False on timeout."""
        deadline_s = self._clock.monotonic() + timeout_s
        while self._place < revision:
            if self._clock.monotonic() > deadline_s:
                return False
            await self._clock.sleep(_RESUME_PAUSE_S)
        return True

    async def _list(self) -> None:
        revision, rows = await read_prefix(self._client, self._prefix)
        self._segment += 1
        reason: Final = "start" if self._segment == 1 else "relist"
        self._recorder.listing(Listing(reason, self._segment, revision, self._recorder.now_ns(), rows))
        self._place = revision
        self._must_list = False

    async def _follow(self) -> None:
        prefix = self._prefix.encode()
        async with self._client.watch(
            prefix, range_end=etcd.prefix_end(prefix), start_revision=self._place + 1
        ) as responses:
            async for response in responses:
                if response.canceled:
                    self._must_list = response.compact_revision > 0
                    return
                for event in response.events:
                    kv = event.kv
                    self._recorder.event(
                        Event(
                            self._segment,
                            kv.key.decode(),
                            kv.value.decode(),
                            kv.mod_revision,
                            kv.version,
                            self._recorder.now_ns(),
                        )
                    )
                    self._place = max(self._place, kv.mod_revision)


class ServiceClient:
    """Sends requests to a Service, each on a new connection. A failed attempt is retried once after a short pause, as
    clients of any service do. Without the pause, the retry could reach the same failing machine: a killed process
    accepts connections until the kernel has removed it, which takes longer on a busy machine."""

    def __init__(
        self,
        number: int,
        address: tuple[str, int],
        recorder: Recorder,
        pace: Pace,
        timeout_s: float,
        retry_after_s: float = RETRY_AFTER_S,
    ) -> None:
        self._address = address
        self._process = Process(f"h{number}", recorder)
        self._pace = pace
        self._timeout_s = timeout_s
        self._retry_after_s = retry_after_s

    async def run(self, stopping: asyncio.Event) -> None:
        """Send requests until ``stopping`` is set."""
        while not stopping.is_set():
            await self._pace.slot()
            await self.request()

    async def request(self) -> None:
        """Send one request and record it."""
        endpoint = f"{self._address[0]}:{self._address[1]}"

        async def call() -> list[str]:
            failures: list[str] = []
            for attempt in range(2):
                if attempt:
                    await asyncio.sleep(self._retry_after_s)
                failure = await fetch(*self._address, timeout_s=self._timeout_s)
                if failure is None:
                    break
                failures.append(failure)
            return failures

        def done(op_id: int, call_ns: int, return_ns: int, failures: list[str]) -> Op:
            outcome: Outcome = "ok" if len(failures) < 2 else "fail"
            return Op(
                op_id, self._process.name, "http", endpoint, "/", call_ns, return_ns, outcome,
                attempts_failed=len(failures), error="; ".join(failures),
            )  # fmt: skip

        await self._process.run(call, done)


async def fetch(
    host: str, port: int, *, timeout_s: float, path: str = "/", sock: socket.socket | None = None
) -> str | None:
    """Send a GET request on a new connection. Return None if a complete answer with status 200 came in time, or
    otherwise a description of the failure. ``sock`` is a new non-blocking socket to use and to close."""
    client = UrlClient(TargetUrl(f"http://web{path}", (host, port), statuses=(200,)))
    try:
        async with asyncio.timeout(timeout_s):
            connection = await client.connect(sock)
            try:
                await client.get(connection)
            finally:
                connection.drop()
    except TimeoutError:
        return f"no answer within {timeout_s:g} s"
    except RequestError as error:
        return str(error)
    return None


async def read_prefix(client: KeyValue, prefix: str) -> tuple[int, list[ListedKey]]:
    """Read all keys under a prefix at one revision; return that revision and the rows. The read is linearizable. Raises
    ApiError."""
    key = prefix.encode()
    end = etcd.prefix_end(key)
    revision = 0
    rows: list[ListedKey] = []
    while True:
        page = await client.range(rpc_pb2.RangeRequest(key=key, range_end=end, revision=revision, limit=_PAGE))
        revision = revision or page.header.revision
        rows += [
            ListedKey(kv.key.decode(), kv.value.decode(), kv.create_revision, kv.mod_revision, kv.version)
            for kv in page.kvs
        ]
        if not page.more:
            return revision, rows
        key = page.kvs[-1].key + b"\0"
