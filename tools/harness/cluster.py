"""The interface to a cluster under test: its members, its leader, faults, and waiting until it serves.

``LocalCluster`` starts and kills processes, but sends no requests. This module adds the operations that need both.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import ssl
import sys
import time
from dataclasses import dataclass
from functools import partial
from typing import Final

from chaos.cluster.cluster import run_in_thread
from controlplane.base.clock import run_until_first
from controlplane.client import EtcdClient
from controlplane.client.operator_client import leader_of
from controlplane.pb.etcd import rpc_pb2
from controlplane.pb.quarterdeck.v1 import operator_pb2
from controlplane.qd.local_cluster.cluster import LocalCluster
from tools.harness.h2client import CallFailedError, connect
from tools.harness.waiting import HarnessError, until

__all__ = ["OWN", "PUT", "STATUS", "ClusterUnderTest", "CommandResult", "tls_for_grpc"]

#: The prefix of the keys that are written only to observe a cluster. Comparisons of states ignore them.
OWN: Final = b"harness/"
PUT: Final = "/etcdserverpb.KV/Put"
STATUS: Final = "/etcdserverpb.Maintenance/Status"
_OPERATOR_STATUS: Final = "/quarterdeck.v1.Operator/Status"
_CALL_S: Final = 2.0
_INTERRUPT_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class CommandResult:
    """The result of a command."""

    code: int
    out: str
    err: str
    seconds: float


class ClusterUnderTest:
    """The members of a local cluster: its replicas, or with ``is_etcd`` the members of its etcd. Subclasses create and
    remove the cluster. Every wait raises HarnessError after ``patience_s``.

    Attributes:
        endpoints: the name of a member -> its client endpoint.
    """

    patience_s = 60.0

    def __init__(self, cluster: LocalCluster, *, is_etcd: bool = False) -> None:
        self.root = cluster.root
        members = cluster.spec.store if is_etcd else cluster.spec.replicas
        self.endpoints: dict[str, str] = {member.name: member.client for member in members}
        self._cluster = cluster
        self._is_etcd = is_etcd
        self._client_tls = tls_for_grpc(cluster)

    @property
    def cluster(self) -> LocalCluster:
        """The folder and the processes of the cluster."""
        return self._cluster

    # -- clients -------------------------------------------------------------------------------------------------

    @property
    def clients(self) -> list[str]:
        """The client endpoints of all members."""
        return list(self.endpoints.values())

    def client_tls(self) -> ssl.SSLContext | None:
        """Return the administrator's TLS settings for gRPC, or None without TLS."""
        return self._client_tls

    def client(self, first: str | None = None) -> EtcdClient:
        """Return a new client of the etcd API. It starts with the endpoint ``first``, or with a random one."""
        return EtcdClient(self.clients, foreign=self._is_etcd, credentials=self.cluster.credentials(), first=first)

    async def _call(self, name: str, method: str, message: bytes = b"") -> bytes | None:
        """Call one member on a new connection. Return None if the call fails."""
        with contextlib.suppress(OSError, CallFailedError):  # TimeoutError is an OSError
            async with asyncio.timeout(_CALL_S):
                with contextlib.closing(await connect(self.endpoints[name], self._client_tls)) as client:
                    return await client.unary(method, message)
        return None

    # -- observations --------------------------------------------------------------------------------------------

    def pid(self, name: str) -> int | None:
        return self.cluster.processes.pid(name)

    async def statuses(self) -> dict[str, operator_pb2.StatusResponse]:
        """Return the status of each member that answers. For etcd, it has only the term and the leader."""
        names, method = list(self.endpoints), STATUS if self._is_etcd else _OPERATOR_STATUS
        results = await asyncio.gather(*(self._call(name, method) for name in names))
        answers = {name: answer for name, answer in zip(names, results, strict=True) if answer is not None}
        if not self._is_etcd:
            return {name: operator_pb2.StatusResponse.FromString(answer) for name, answer in answers.items()}
        found = {name: rpc_pb2.StatusResponse.FromString(answer) for name, answer in answers.items()}
        by_id = {status.header.member_id: name for name, status in found.items()}
        return {
            name: operator_pb2.StatusResponse(term=status.raftTerm, leader=by_id.get(status.leader, ""))
            for name, status in found.items()
        }

    async def leader(self) -> str:
        """Wait until a majority names the same leader and that member answers. Return its name."""

        async def look() -> str | None:
            answers = await self.statuses()
            name, _ = leader_of(list(answers.values()), len(self.endpoints))
            return name if name in answers else None

        return str(await until("the members agree on a leader", look, 0.1, timeout_s=self.patience_s))

    async def serving(self, *, via: str | None = None, must_run: bool = True) -> None:
        """Wait until a write is acknowledged, through the member ``via`` or through any member. Replicas that keep
        their state in etcd do not serve its API, so they need only answer.

        Raises:
            ProcessError: a member does not run, and ``must_run`` is true.
        """
        names = list(self.endpoints) if via is None else [via]
        put = rpc_pb2.PutRequest(key=OWN + b"serving").SerializeToString()
        method, message = (PUT, put) if self._is_etcd or not self.cluster.spec.store else (_OPERATOR_STATUS, b"")

        async def serves(name: str) -> bool:
            if must_run:
                self.cluster.check_alive([name])
            return await self._call(name, method, message) is not None

        what = f"{' or '.join(names)} serves"
        try:
            await run_until_first(*(until(what, partial(serves, n), 0.005, timeout_s=self.patience_s) for n in names))
        except HarnessError as error:
            tail = self.cluster.processes.log_tail(names[0])
            raise HarnessError(f"{error}; the last output of {names[0]}:\n{tail}") from None

    async def whole(self) -> None:
        """Wait until every member serves. The first acknowledged write needs only a majority."""
        for name in self.endpoints:
            await self.serving(via=name)

    # -- faults --------------------------------------------------------------------------------------------------

    def signal(self, name: str, signum: signal.Signals) -> None:
        """Send a signal without waiting for its effect, so that the caller can time the fault."""
        self.cluster.processes.signal(name, signum)

    async def kill(self, *names: str) -> None:
        """Kill these processes at the same time with SIGKILL, and wait for their end."""
        for name in names:
            self.signal(name, signal.SIGKILL)
        for name in names:
            await asyncio.to_thread(self.cluster.processes.wait_gone, name)

    async def kill_leader(self) -> str:
        """Kill the leader, and return its name."""
        await self.kill(leader := await self.leader())
        return leader

    async def lose_everything(self) -> float:
        """Kill all members and delete their data. Return the monotonic time at which the last member had ended."""
        await self.kill(*self.endpoints)
        dead_s, cluster = time.monotonic(), self.cluster
        for name in self.endpoints:
            await run_in_thread(cluster.destroy_store_data if self._is_etcd else cluster.destroy_replica_data, name)
        return dead_s

    async def stop(self, name: str) -> None:
        """Stop a process with SIGTERM. Raises HarnessError if it had to be killed."""
        if await run_in_thread(self.cluster.processes.stop, [name], timeout_s=self.patience_s):
            raise HarnessError(f"{name} did not stop after SIGTERM:\n{self.cluster.processes.log_tail(name, 20)}")

    async def restart(self, name: str) -> None:
        """Start a member that has ended, and wait until it serves. A cancellation is raised only after the start."""
        await run_in_thread(self._start, name)
        await self.serving(via=name)

    def _start(self, name: str) -> None:
        self.cluster.start(name)

    # -- commands ------------------------------------------------------------------------------------------------

    async def qd(self, *argv: str) -> CommandResult:
        """Run a ``qd`` command on this cluster, and wait for its end."""
        began_s = time.monotonic()
        child = await asyncio.create_subprocess_exec(
            sys.executable, "-c", "from controlplane.qd.cli.main import main; main()", *argv,
            env={**os.environ, "QD_FOLDER": str(self.root), "QD_ENDPOINTS": "", "KUBECONFIG": "", "COLUMNS": "200"},
            stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
        )  # fmt: skip
        try:
            out, err = await child.communicate()
        except asyncio.CancelledError:
            # After this signal, the command stops the processes that it has started but not recorded yet.
            with contextlib.suppress(ProcessLookupError):
                child.send_signal(signal.SIGINT)
            await asyncio.wait({asyncio.ensure_future(child.communicate())}, timeout=_INTERRUPT_S)
            if child.returncode is None:
                child.kill()
                await child.wait()
            raise
        return CommandResult(child.returncode or 0, out.decode(), err.decode(), time.monotonic() - began_s)

    async def ok(self, *argv: str) -> CommandResult:
        """Run a ``qd`` command that must succeed. Raises HarnessError with its output if it fails."""
        done = await self.qd(*argv)
        if done.code:
            raise HarnessError(f"qd {' '.join(argv)} ended with {done.code}: {(done.err or done.out).strip()}")
        return done


def tls_for_grpc(cluster: LocalCluster) -> ssl.SSLContext | None:
    """Return the administrator's TLS settings for gRPC, or None without TLS."""
    credentials = cluster.credentials()
    if credentials is None:
        return None
    context = credentials.client
    context.set_alpn_protocols(["h2"])
    return context
