"""One replica's part in a move: it refuses writes until etcd has the decision, and then follows that decision."""

from __future__ import annotations

import asyncio
import logging
import shutil
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, closing, suppress
from typing import Final, Literal

from controlplane.base.clock import Clock, run_until_first
from controlplane.base.errors import Code, ConfigError, QuarterdeckError, StatusError, StoreChangedError
from controlplane.base.processes.options import split_address
from controlplane.base.processes.process import version
from controlplane.base.rand import Rand
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.external_etcd.config import StoreConfig
from controlplane.external_etcd.connection import EtcdConnection
from controlplane.external_etcd.continuity import record_in
from controlplane.external_etcd.keys import MOVE_KEY, RECORD_KEY
from controlplane.external_etcd.kv import RemoteKV
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.pb.quarterdeck.internal.v1.peers_pb2 import RosterEntry
from controlplane.pb.quarterdeck.internal.v1.stores_pb2 import EtcdAccess, MoveStep, PendingMove, SavedStore, StoreSeed
from controlplane.replica.backend import Backend
from controlplane.replica.config import ReplicaConfig
from controlplane.replica.moving.expiry import expiry_findings
from controlplane.replica.moving.saved import load_store, save_store, seed_folder
from controlplane.store.kv import MOVING_CAUSE, MOVING_TEXT

log = logging.getLogger("quarterdeck.store")

CHANNEL: Final = "store-move"
#: Writes that have begun get this time to end with a known outcome.
_DRAIN_S: Final = 5.0
_LINKS_S: Final = 5.0
_POLL_S: Final = 0.1


async def decision_of(etcd: RemoteKV, move: PendingMove) -> Literal["open", "committed", "abandoned"]:
    """The commit removes the id and writes the record in one step, so the id must be read first. Raises StatusError."""
    if [one.value for one in (await etcd.range(RangeRequest(key=MOVE_KEY))).kvs] == [move.id.encode()]:
        return "open"
    record, written_at = record_in(answer := await etcd.range(RangeRequest(key=RECORD_KEY)))
    if move.id in record.move_ids:
        return "committed"
    if not written_at or answer.header.cluster_id != move.etcd_id:
        raise StatusError(Code.UNAVAILABLE, "etcd has lost its record of the move; see docs/operating/etcd.md")
    return "abandoned"


class MoveParticipant:
    """Create it before the replica serves, and keep :meth:`run` running. Raises ConfigError."""

    def __init__(self, config: ReplicaConfig, backend: Backend, clock: Clock, rand: Rand) -> None:
        self._config = config
        self._backend = backend
        self._clock = clock
        self._rand = rand
        self._saved = SavedStore() if config.own_dir is None else load_store(config.data_dir)
        self._is_frozen = asyncio.Event()
        self._has_newer_move = asyncio.Event()
        self._etcd: RemoteKV | None = None
        self._failure = ""
        if self._saved.HasField("move"):
            self._refuse_writes()
        backend.group.serve(CHANNEL, self._answer)

    @asynccontextmanager
    async def connect_to_etcd(self, move: PendingMove) -> AsyncIterator[RemoteKV]:
        """Connect to the etcd that decides a move, with etcd's own revisions. Raises ConfigError."""
        store = StoreConfig.of_access(move.etcd) if move.HasField("etcd") else self._backend.etcd
        if store is None:
            raise ConfigError(f"{self._config.name} is moving away from etcd: start it with its former --store")
        connection = EtcdConnection(store, clock=self._clock, rand=self._rand)
        try:
            yield RemoteKV(connection, clock=self._clock, rand=self._rand)
        finally:
            connection.disconnect()

    def findings(self) -> Iterator[ClusterFinding]:
        if self._is_frozen.is_set():
            remedy = f"Only etcd knows the outcome, so it must answer: {self._failure}" if self._failure else "Wait"
            yield ClusterFinding(MOVING_CAUSE, MOVING_TEXT, remedy, critical=bool(self._failure), blocks_upgrade=True)
        if self._backend.etcd is not None:
            yield from expiry_findings(self._config.name, self._backend.etcd, self._clock.wall_ms() / 1000)

    async def run(self) -> None:
        """Follow the decision of each move. Raises StoreChangedError after a commit, and ConfigError."""
        saved, data_dir = self._saved, self._config.data_dir
        while True:
            await self._is_frozen.wait()
            if await self._is_committed():
                saved.move.is_committed = True
                save_store(data_dir, saved)
                raise StoreChangedError("the cluster has moved to another store")
            log.warning("event=move_abandoned id=%s", saved.move.id)
            shutil.rmtree(seed_folder(data_dir, saved.move.id), ignore_errors=True)
            saved.ClearField("move")
            save_store(data_dir, saved)
            self._backend.freeze.confirm, self._backend.freeze.is_sealed = None, False
            self._is_frozen.clear()

    async def _is_committed(self) -> bool:
        async with self.connect_to_etcd(self._saved.move) as etcd:
            self._etcd, decision = etcd, "open"
            while decision == "open":
                await self._clock.sleep(_POLL_S)
                try:
                    decision, self._failure = await decision_of(etcd, self._saved.move), ""
                except StatusError as error:
                    self._failure = error.message
            self._etcd = None
        return decision == "committed"

    def _refuse_writes(self) -> None:
        self._backend.freeze.confirm = self._confirm_read
        self._is_frozen.set()

    async def _confirm_read(self) -> None:
        with suppress(StatusError):
            if self._etcd is not None and await decision_of(self._etcd, self._saved.move) != "committed":
                return
        raise StatusError(Code.UNAVAILABLE, MOVING_TEXT)

    async def _answer(self, _peer: str, payload: bytes) -> bytes:
        step = MoveStep.FromString(payload)
        try:
            match step.WhichOneof("step"):
                case "check":
                    self._has_newer_move.set()
                    return await self._check(step.check)
                case "freeze":
                    await self._freeze(step.freeze)
                case "link":
                    self._has_newer_move.clear()
                    await run_until_first(self._try_links(step.link.members), self._fail_on_newer_move())
                case "seed":
                    return await self._seed(step.seed)
                case "reconnect":
                    self._reconnect(step.reconnect)
        except QuarterdeckError as error:
            raise StatusError(Code.FAILED_PRECONDITION, str(error)) from error
        return b""

    async def _check(self, move: PendingMove) -> bytes:
        """Return this replica as a member of the built-in store."""
        config, me = self._config, self._config.me
        if config.own_dir is None and not move.HasField("etcd"):
            raise ConfigError("it has no directory for the built-in store: start it with --data-dir")
        async with self.connect_to_etcd(move) as etcd:
            if (await etcd.range(RangeRequest(key=RECORD_KEY))).header.cluster_id != move.etcd_id:
                raise ConfigError("from its machine, these addresses lead to another etcd")
        return RosterEntry(
            name=me.name, peer_address=me.peer, client_endpoint=me.client, metrics_endpoint=me.metrics,
            non_voting=config.non_voting, build=version(),
        ).SerializeToString()  # fmt: skip

    async def _freeze(self, move: PendingMove) -> None:
        async with self.connect_to_etcd(move) as etcd:
            if await decision_of(etcd, move) != "open":
                raise ConfigError("it does not find the move in etcd")
        if self._is_frozen.is_set():
            raise ConfigError("it takes part in another move")
        self._saved.move.CopyFrom(move)
        try:
            save_store(self._config.data_dir, self._saved)
        except ConfigError:
            self._saved.ClearField("move")
            raise
        self._refuse_writes()
        log.warning("event=move_begun id=%s", move.id)
        for _ in range(round(_DRAIN_S / _POLL_S)):
            await self._clock.sleep(_POLL_S)
            if not self._backend.group.status().pending:
                break
        if self._saved.move.id != move.id:
            raise ConfigError("the move has been abandoned")
        self._backend.freeze.is_sealed = True

    async def _try_links(self, members: Sequence[RosterEntry]) -> None:
        """On etcd, nothing uses the peer ports. If they were blocked, the built-in store would have no majority."""
        arrivals, relays = asyncio.Semaphore(0), dict(self._config.dial)
        others = [relays.get(one.peer_address, one.peer_address) for one in members if one.name != self._config.name]

        def accept(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.close()
            arrivals.release()

        address = self._config.listen_peer or self._config.me.peer
        try:
            with closing(await asyncio.start_server(accept, *split_address(address))):
                async with asyncio.timeout(_LINKS_S):
                    for address in others:
                        await self._dial(address)
                with suppress(TimeoutError):  # the replica that cannot connect reports it
                    async with asyncio.timeout(_LINKS_S):
                        for _ in others:
                            await arrivals.acquire()
        except OSError as error:
            why = str(error) or "it does not answer"
            raise ConfigError(f"the built-in store needs the peer address {address}: {why}") from error

    async def _fail_on_newer_move(self) -> None:
        """Raise ConfigError when another move begins, so that the link check of a refused move frees the peer port."""
        await self._has_newer_move.wait()
        raise ConfigError("another move has begun; try again")

    async def _dial(self, address: str) -> None:
        while True:
            with suppress(ConnectionRefusedError):  # that replica does not listen yet
                (await asyncio.open_connection(*split_address(address)))[1].close()
                return
            await self._clock.sleep(_POLL_S)

    async def _seed(self, seed: StoreSeed) -> bytes:
        from controlplane.replica.moving.seed import moved_keys, write_seed  # a slow import that a start does not need

        keys, _ = await moved_keys(self._backend.kv, seed.revision)
        return await asyncio.to_thread(write_seed, self._config, self._backend.group.status().cluster_id, seed, keys)

    def _reconnect(self, access: EtcdAccess) -> None:
        """A replica whose flags name its etcd keeps following them."""
        if self._saved.HasField("etcd") and self._saved.etcd != access:
            self._saved.etcd.CopyFrom(access)
            save_store(self._config.data_dir, self._saved)
            self._backend.etcd = StoreConfig.of_access(access)
