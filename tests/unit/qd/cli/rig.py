"""A command line on a real API server in this process: a real store, a fake Raft that commits at once, and only a
loopback port for commands that use the HTTP API.

``Rig.run`` works like a shell: it takes words, and returns exit code, standard output and standard error. As in
reality, each command has an event loop of its own, and so do the test's own writes.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Coroutine, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, TypeVar

import yaml
from click.testing import CliRunner, Result

from controlplane.api.client_requests import ClientRequests
from controlplane.api.codec import from_dict
from controlplane.api.server import ApiServer
from controlplane.base.clock import SystemClock
from controlplane.base.rand import Rand, SeededRand
from controlplane.client.http_client import HttpClient
from controlplane.client.inprocess import InProcessClient
from controlplane.client.interface import ApiError
from controlplane.etcd.kv import LocalKV
from controlplane.kube.objects import ObjT
from controlplane.pb.k8s.core_v1_pb2 import Namespace
from controlplane.pb.quarterdeck.internal.v1.snapshot_pb2 import SnapshotHeader, SnapshotMember
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.qd.cli.main import cli
from controlplane.qd.cli_common.common import Client, CliSettings
from controlplane.raft.snapshots import encode_snapshot_file
from controlplane.rest.routing import KubernetesApi
from controlplane.store.store import Store
from controlplane.transport.ports.http import ObservabilityServer
from tests.fakes.raft import FakeRaft
from tests.unit.api.support import bootstrap

__all__ = ["Rig", "save"]

T = TypeVar("T")


class _Client(InProcessClient):
    """The client that commands get. ``answers`` are the results of successive calls of ``logs``: chunks, or an
    error."""

    def __init__(self, api: ApiServer, rand: Rand, answers: list[Sequence[bytes] | ApiError], asked: list[Any]) -> None:
        super().__init__(api, clock=SystemClock(), rand=rand, timeout_ms=300)
        self._answers = answers
        self._asked = asked
        self.closed = False

    async def logs(self, request: api_pb2.LogsRequest) -> AsyncIterator[bytes]:
        self._asked.append(request)
        answer = self._answers.pop(0)
        if isinstance(answer, ApiError):
            raise answer
        for piece in answer:
            yield piece

    async def close(self) -> None:
        self.closed = True


class Rig:
    """A command line and its API server, as the module describes. It uses the machine's clock, because commands print
    ages. The default roles are copies, with a creation time in 2023."""

    def __init__(self) -> None:
        self.store = store = Store()
        self.raft = FakeRaft(store)
        clock = SystemClock()
        self.rand = SeededRand(1)  # shared by all: two equal sequences would give two writes the same request ID
        self.kv = LocalKV(self.raft, store, clock=clock, rand=self.rand)
        self.api = ApiServer(self.kv, clock=clock, rand=self.rand)
        self.log_answers: list[Sequence[bytes] | ApiError] = []
        self.logs_asked: list[api_pb2.LogsRequest] = []
        self.http_timeout_ms = 30_000
        self.clients: list[_Client] = []
        asyncio.run(bootstrap(self.api, self.kv))

    def connect(self, endpoints: Sequence[str] = ()) -> Client:
        """Return a client of this cluster for any endpoints."""
        client = _Client(self.api, self.rand, self.log_answers, self.logs_asked)
        self.clients.append(client)
        return client

    @asynccontextmanager
    async def connect_http(self, endpoints: Sequence[str] = ()) -> AsyncIterator[HttpClient]:
        """Serve the HTTP API in the loop of a command, and yield a client of it."""
        api = KubernetesApi(ClientRequests(self.api), self.api.served_kinds, lambda _: {}, SystemClock())
        server = ObservabilityServer("127.0.0.1:0", {}, routes=api.routes())
        await server.start()
        try:
            async with HttpClient([f"127.0.0.1:{server.port}"], None, timeout_ms=self.http_timeout_ms) as http:
                yield http
        finally:
            await server.stop()

    def client(self) -> InProcessClient:
        """The test's own client."""
        return InProcessClient(self.api, clock=SystemClock(), rand=self.rand, timeout_ms=300)

    def run(self, *words: str, stdin: str = "") -> Result:
        """Run ``qd WORDS``. Exceptions that no command should let through are raised here."""
        settings = CliSettings(endpoints=("127.0.0.1:1",), connect=self.connect, connect_http=self.connect_http)
        result = CliRunner().invoke(cli, list(words), obj=settings, input=stdin, prog_name="qd")
        if result.exception is not None and not isinstance(result.exception, SystemExit):
            raise result.exception
        assert all(client.closed for client in self.clients), "a command left its client open"
        return result

    def ok(self, *words: str, stdin: str = "") -> str:
        """The standard output of a command that must succeed."""
        result = self.run(*words, stdin=stdin)
        assert result.exit_code == 0, result.output
        return result.stdout

    def rows(self, *words: str) -> list[list[str]]:
        """The rows of the table that a command prints, headings first. Columns are separated by two or more blanks, and
        ages are replaced by ``Ns``."""
        text = re.sub(r"\b\d+s\b", "Ns", self.ok(*words))
        return [[cell.strip() for cell in line.split("  ") if cell.strip()] for line in text.splitlines()]

    def do(self, work: Coroutine[Any, Any, T]) -> T:
        """Run an API call."""
        return asyncio.run(work)

    def put(self, manifest: str) -> Any:
        """Create an object from YAML, its status included."""
        obj = from_dict(yaml.safe_load(manifest))
        return self.do(self._put(obj))

    async def _put(self, obj: ObjT) -> ObjT:
        client = self.client()
        created = await client.create(obj)
        if isinstance(obj, Namespace):  # a controller does the same
            account = api_pb2.Unstructured(api_version="v1", kind="ServiceAccount")
            account.metadata.name, account.metadata.namespace = "default", obj.metadata.name
            await client.create(account)
        wanted: Any = obj
        current: Any = created
        if "status" not in obj.DESCRIPTOR.fields_by_name or not wanted.HasField("status"):
            return created
        current.status.CopyFrom(wanted.status)
        return await client.update_status(created)

    def get(self, kind: type[ObjT], name: str, namespace: str = "default") -> ObjT:
        """Return an object as it is stored."""
        return self.do(self.client().get(kind, name, namespace=namespace))

    def delete(self, kind: type[ObjT], name: str, namespace: str = "default") -> None:
        """Delete an object at once."""
        self.do(self.client().delete(kind, name, namespace=namespace, grace_period_s=0))


def save(rig: Rig, path: Path) -> str:
    """Save a snapshot of the rig's store, and return its path."""
    store = rig.store
    header = SnapshotHeader(
        cluster_id=store.cluster_id, members=[SnapshotMember(name="r1")], index=store.applied_index, term=1,
        revision=store.revision, created_at_ms=1_700_000_000_000, state_format_version=1,
    )  # fmt: skip
    path.write_bytes(b"".join(encode_snapshot_file(header, store.snapshot())))
    return str(path)
