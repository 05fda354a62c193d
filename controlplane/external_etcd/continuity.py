"""Checks that etcd still has the history that this replica has shown to its clients.

A restore restarts etcd, so it is enough to check each new connection before its first request. etcd was restored if its
revision is lower than one that this replica has seen, if the last change that the replica saw is not in its history, or
if its cluster id has changed. The first replica that notices raises the offset of all ``revisions`` in the cluster's
record. Every replica then opens its store again, and every client must list again.

A replica with a data directory saves its newest revision there, so it also notices a restore while it was down.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final

from google.protobuf.message import DecodeError

from controlplane.api.stored.objects import mod_compare, put_op
from controlplane.base.errors import Code, ConfigError, StatusError, StoreChangedError
from controlplane.base.files.atomic_files import write_private
from controlplane.base.files.presence import exists
from controlplane.base.limits import MIB, RESTORE_REVISIONS
from controlplane.base.rand import Rand
from controlplane.external_etcd.config import REVISION_FILE
from controlplane.external_etcd.connection import EtcdConnection, RawCall
from controlplane.external_etcd.keys import MOVE_KEY, OWN_RANGES, RECORD_KEY
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.quarterdeck.internal.v1.stores_pb2 import EtcdRecord

_log = logging.getLogger("quarterdeck.store")

#: etcd accepts 128 by default.
_TXN_OPS_MAX: Final = 120
_INACTIVE: Final = {
    EtcdRecord.INCOMPLETE: "this etcd has only the copy of a move that has not finished: repeat `qd store move`",
    EtcdRecord.RETIRED: "the cluster has moved from this etcd to its built-in store: join this replica to it again",
}


def record_in(answer: e.RangeResponse) -> tuple[EtcdRecord, int]:
    """Return the record and its revision. If there is none, return the record for a new cluster, and 0."""
    if not answer.kvs:
        return EtcdRecord(cluster_id=answer.header.cluster_id, etcd_id=answer.header.cluster_id), 0
    try:
        return EtcdRecord.FromString(answer.kvs[0].value), answer.kvs[0].mod_revision
    except DecodeError as error:
        raise StatusError(Code.UNAVAILABLE, f"{RECORD_KEY.decode()} is damaged: restore etcd") from error


class Continuity:
    """The check for one replica.

    Args:
        last_change: returns the newest version or tombstone that the replica has seen.
        reopen: called if the offset has changed.
        repair: returns the writes that a restored etcd needs before any replica uses it, given its old and its
            new offset.
        signs_of_service: returns the files outside the data directory which show that the cluster with an id has
            served. Raises ConfigError.
    """

    def __init__(
        self,
        connection: EtcdConnection,
        data_dir: Path | None,
        rand: Rand,
        last_change: Callable[[], KeyValue | None],
        reopen: Callable[[StoreChangedError], None],
        repair: Callable[[RawCall, int, int], Awaitable[Sequence[e.RequestOp]]] | None = None,
        signs_of_service: Callable[[int], Awaitable[Sequence[str]]] | None = None,
    ) -> None:
        self._signs_of_service = signs_of_service
        self._repair = repair
        self._connection = connection
        self._path = None if data_dir is None else data_dir / REVISION_FILE
        self._last_change = last_change
        self._reopen = reopen
        self._saved, self._cluster_id, self._first_id, instance = self._load()
        #: A random id of this replica, which lasts as long as its data directory.
        self.instance = instance or rand.token(8).hex()
        #: Whether this replica has been a member before this start.
        self.has_run_before = self._saved > 0
        #: The cluster's record, after the first successful check.
        self.record: EtcdRecord | None = None

    async def check(self, call: RawCall) -> int:
        """Return the offset of revisions. Raises StatusError if the replica must not use this etcd now."""
        while True:
            seen, change = max(self._saved, self._connection.revision), self._last_change()
            if self.record is None and (await call("Range", e.RangeRequest(key=MOVE_KEY))).kvs:
                raise StatusError(Code.UNAVAILABLE, "the cluster is moving to another store")
            answer = await call("Range", e.RangeRequest(key=RECORD_KEY))
            record, written_at = record_in(answer)
            if record.state != EtcdRecord.ACTIVE:
                raise StatusError(Code.UNAVAILABLE, _INACTIVE.get(record.state, "a newer release uses this etcd"))
            if not written_at:
                await self._refuse_empty(call, self._cluster_id or record.cluster_id, has_seen_it=seen > 0)
            if seen and not written_at:
                record.cluster_id, record.first_cluster_id = self._cluster_id or record.cluster_id, self._first_id
            if self._first_id not in (0, _first_id_of(record)):
                raise self._refusal("this etcd holds another cluster: check its address. To join that cluster")
            revision, etcd_id = answer.header.revision + record.revision_offset, answer.header.cluster_id
            is_restored = revision < seen or etcd_id != record.etcd_id or await self._has_lost(call, change, record)
            offset = max(seen, revision) + RESTORE_REVISIONS
            repairs = await self._repair(call, record.revision_offset, offset) if is_restored and self._repair else ()
            if is_restored:
                _log.error(
                    "event=etcd_restored revision=%d seen=%d: writes after its snapshot are lost", revision, seen
                )
                record.revision_offset = offset
                # With new replicas, this may be a copy, which must not take the original's backups and addresses.
                record.first_cluster_id, record.cluster_id = _first_id_of(record), self._cluster_id or etcd_id
                record.etcd_id = etcd_id
            if (written_at and not is_restored) or await _write(call, record, written_at, repairs):
                return self._adopt(record)

    def _adopt(self, record: EtcdRecord) -> int:
        if self.record is not None and self.record.revision_offset != record.revision_offset:
            self._reopen(error := StoreChangedError("etcd was restored from a snapshot"))
            raise StatusError(Code.UNAVAILABLE, str(error))
        self.record, self._cluster_id, self._first_id = record, record.cluster_id, _first_id_of(record)
        return record.revision_offset

    async def _refuse_empty(self, call: RawCall, cluster_id: int, *, has_seen_it: bool) -> None:
        """Found no cluster in an etcd without objects if one has served before."""
        try:
            signs = await self._signs_of_service(cluster_id) if self._signs_of_service else ()
        except ConfigError as error:
            raise StatusError(Code.UNAVAILABLE, str(error)) from error
        if not (has_seen_it or signs):
            return
        low, high = OWN_RANGES[-1]
        if not (await call("Range", e.RangeRequest(key=low, range_end=high, count_only=True))).count:
            raise self._refusal(
                "etcd has none of the cluster's objects: restore its snapshot. To begin an empty cluster", signs
            )

    def _refusal(self, text: str, signs: Sequence[str] = ()) -> StatusError:
        forget = "".join(f", move {sign} away" for sign in signs)
        if self._path is not None and self._path.exists():
            forget += f", delete {self._path}"
        return StatusError(Code.UNAVAILABLE, f"{text} instead, stop this replica{forget}, and start it again")

    async def _has_lost(self, call: RawCall, change: KeyValue | None, record: EtcdRecord) -> bool:
        """Other clients of a restored etcd may have raised its revision above ours again, but with other changes."""
        if change is None or (revision := change.mod_revision - record.revision_offset) <= 0:
            return False
        try:
            found = (await call("Range", e.RangeRequest(key=change.key, revision=revision))).kvs
        except StatusError as error:
            if error.code is not Code.OUT_OF_RANGE:
                raise
            return False  # the history is compacted, so the mirror and its clients will list again anyway
        return [(kv.mod_revision, kv.value) for kv in found] != ([(revision, change.value)] if change.version else [])

    def _load(self) -> tuple[int, int, int, str]:
        try:
            if self._path is not None and exists(self._path):
                revision, cluster_id, first_id, instance, *_ = self._path.read_text().split()
                return int(revision), int(cluster_id, 16), int(first_id, 16), instance
        except (OSError, ValueError) as error:
            _log.warning("event=revision_not_read path=%s reason=%r", self._path, str(error))
        return 0, 0, 0, ""

    def save(self) -> None:
        """Save the newest revision. This blocks. The replica works without its disk, so a failure is only logged."""
        if self._path is not None and (revision := self._connection.revision) > self._saved:
            try:
                write_private(
                    self._path, f"{revision} {self._cluster_id:x} {self._first_id:x} {self.instance}\n".encode()
                )
                self._saved = revision
            except ConfigError as error:
                _log.warning("event=revision_not_saved reason=%r", str(error))


def forget_cluster(data_dir: Path) -> None:
    """Let a stopped replica accept a snapshot of any cluster. It still knows its revision. Raises ConfigError."""
    path = data_dir / REVISION_FILE
    if exists(path) and (words := path.read_bytes().split()):
        write_private(path, b" ".join([words[0], b"0", b"0", *words[3:]]))


def _first_id_of(record: EtcdRecord) -> int:
    return record.first_cluster_id or record.cluster_id


async def _write(call: RawCall, record: EtcdRecord, written_at: int, repairs: Sequence[e.RequestOp]) -> bool:
    """Write the repairs, and the record with the last of them. Return False if another replica was faster."""
    requests = [e.TxnRequest()]
    for op in (*repairs, put_op(RECORD_KEY, record.SerializeToString())):
        last = requests[-1]
        if last.success and (len(last.success) == _TXN_OPS_MAX or last.ByteSize() + op.ByteSize() > MIB):
            requests.append(e.TxnRequest())
        requests[-1].success.append(op)
    try:
        for request in requests:
            request.compare.append(mod_compare(RECORD_KEY, written_at))
            if not (await call("Txn", request)).succeeded:
                return False
    except StatusError as error:
        if error.code is Code.RESOURCE_EXHAUSTED and not record.revision_offset:
            return True  # etcd is full, and every replica assumes this record anyway
        raise
    return True
