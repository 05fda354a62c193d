"""A restore into the running store: the new state is built beside the old one, one entry replaces the state, and no
partial state is ever visible."""

from __future__ import annotations

import pytest

from controlplane.base.errors import Code
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import (
    AuthEnable,
    Command,
    Reply,
    RestoreAbort,
    RestoreBegin,
    RestoreChunk,
    RestoreCommit,
)
from controlplane.pb.quarterdeck.internal.v1.snapshot_pb2 import SnapshotHeader
from controlplane.store import keyspace, snapshot
from controlplane.store import store as store_module
from controlplane.store.errors import CompactedError
from controlplane.store.leases import LeaseChange, LeaseChangeKind
from controlplane.store.snapshot import NO_DIGEST, SUB_BYTES, chained, load, record, split_state
from controlplane.store.store import Store
from tests.unit.store.support import Driver

ID = b"restore-id-01234"
BUMP = 1_000
EVERYTHING = e.RangeRequest(key=b"\0", range_end=b"\0")


class Restore:
    """A snapshot of a store that is being restored into another store or into the same one."""

    def __init__(self, of: Store, id: bytes = ID, *, force: bool = False) -> None:
        loaded = load(of.snapshot())
        self.pieces = list(split_state(loaded.keyspace, loaded.auth, loaded.leases.values()))
        self.digest = NO_DIGEST
        for piece in self.pieces:
            self.digest = chained(self.digest, piece)
        self.id = id
        header = SnapshotHeader(cluster_id=1, revision=of.revision)
        self.begin = RestoreBegin(id=id, snapshot=header, total_bytes=sum(map(len, self.pieces)), force=force)

    def commands(self) -> list[Command]:
        chunks = [RestoreChunk(id=self.id, number=n, records=piece) for n, piece in enumerate(self.pieces)]
        return [
            Command(restore_begin=self.begin),
            *(Command(restore_chunk=chunk) for chunk in chunks),
            self.commit(),
        ]

    def commit(self, digest: bytes | None = None) -> Command:
        return Command(
            restore_commit=RestoreCommit(
                id=self.id, digest=self.digest if digest is None else digest, revision_bump=BUMP, token_key=b"new-key"
            )
        )


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot, "PIECE_BYTES", 400)


def filled() -> Driver:
    driver = Driver(Store(cluster_id=1))
    driver.grant(7, 30)
    for n in range(40):
        driver.put(b"key%03d" % n, b"value %d" % n, lease=7 if n % 5 == 0 else 0)
    driver.delete(b"key003")
    return driver


def later(driver: Driver) -> None:
    driver.checkpoint(7, 3)
    driver.put(b"key000", b"changed")
    driver.put(b"new", b"unknown to the snapshot", lease=7)
    driver.delete(b"key010", b"key020")
    driver.grant(8, 5)


def kvs(store: Store) -> dict[bytes, tuple[bytes, int, int, int, int]]:
    return {
        kv.key: (kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)
        for kv in store.range(EVERYTHING).kvs
    }


def ok(reply: Reply) -> Reply:
    assert reply.WhichOneof("result") != "rejection", reply
    return reply


def refusal(reply: Reply) -> str:
    assert reply.WhichOneof("result") == "rejection", reply
    return reply.rejection.message


@pytest.mark.interpreted
def test_the_restored_state_has_a_higher_revision_and_no_older_history() -> None:
    driver = filled()
    wanted, restore = kvs(driver.store), Restore(driver.store)
    later(driver)
    before = driver.store.revision
    replies = [ok(driver.apply(command)) for command in restore.commands()]
    assert len(restore.pieces) > 3
    assert replies[-2].restore_chunk.digest == restore.digest
    store = driver.store
    assert kvs(store) == wanted
    assert store.revision == store.compact_revision == before + BUMP == replies[-1].restore_commit.header.revision
    assert store.restoring is None
    assert driver.put(b"after") == before + BUMP + 1
    lease = store.leases.get(7)
    assert lease is not None
    assert (lease.ttl_s, lease.remaining_ttl_s, lease.key_count) == (30, 0, 8)
    assert store.leases.get(8) is None


def test_a_restore_is_invisible_before_its_commit_and_writes_continue() -> None:
    driver = filled()
    restore = Restore(driver.store)
    later(driver)
    shown, revision = kvs(driver.store), driver.store.revision
    for n, command in enumerate(restore.commands()[:-1]):
        ok(driver.apply(command))
        assert (kvs(driver.store), driver.store.revision, driver.store.key_count) == (shown, revision + n, len(shown))
        driver.put(b"meanwhile")
        shown = kvs(driver.store)


def test_watchers_are_told_of_the_compaction() -> None:
    driver = filled()
    restore = Restore(driver.store)
    woken: list[int] = []
    synced = driver.store.watches.create(b"key", b"kez", 0, wake=lambda: woken.append(1))
    behind = driver.store.watches.create(b"key", b"kez", 5, wake=lambda: woken.append(2))
    for command in restore.commands():
        ok(driver.apply(command))
    assert set(woken) == {1, 2}
    for watcher in (synced, behind):
        with pytest.raises(CompactedError) as told:
            watcher.poll(100)
        assert told.value.compact_revision == driver.store.revision
    fresh = driver.store.watches.create(b"key", b"kez", driver.store.revision + 1, wake=lambda: None)
    driver.put(b"key1", b"v")
    assert [revision for revision, _ in fresh.poll(10)] == [driver.store.revision]


def test_replicas_that_restart_or_get_a_snapshot_during_a_restore_end_in_the_same_state() -> None:
    driver = filled()
    restore = Restore(driver.store)
    later(driver)
    commands = restore.commands()
    for at in range(len(commands)):
        ok(driver.apply(commands[at]))
        driver.put(b"between", b"%d" % at)
        other = Store()
        other.restore([driver.snapshot()])
        assert driver.snapshot() == b"".join(other.snapshot())
        follower = Driver(other)
        for command in commands[at + 1 :]:
            ok(follower.apply(command))
        if at < len(commands) - 1:
            assert other.restoring is None
            assert other.key_count == len(kvs(filled().store))


def test_a_snapshot_in_progress_is_not_affected_by_a_concurrent_restore() -> None:
    driver = filled()
    restore = Restore(driver.store)
    commands = restore.commands()
    for command in commands[:3]:
        ok(driver.apply(command))
    as_it_was = driver.snapshot()
    cut = driver.store.snapshot()
    head = next(cut, b"")
    for command in commands[3:]:
        ok(driver.apply(command))
    for n in range(40):
        driver.put(b"key%03d" % n, b"overwritten")
    driver.compact(driver.store.revision)
    driver.store.sweep(10_000)
    assert head + b"".join(cut) == as_it_was


@pytest.mark.interpreted
def test_a_piece_out_of_order_is_refused_and_a_repeated_piece_changes_nothing() -> None:
    driver = filled()
    restore = Restore(driver.store)
    begin, first, second, *rest = restore.commands()
    ok(driver.apply(begin))
    assert driver.apply(second).rejection.code == Code.OUT_OF_RANGE
    assert ok(driver.apply(first)).restore_chunk.next == 1
    assert ok(driver.apply(first)).restore_chunk.next == 1
    assert ok(driver.apply(begin)).restore_begin.next == 1, "begin again says where to go on"
    for command in (second, *rest):
        ok(driver.apply(command))


@pytest.mark.interpreted
def test_damaged_or_missing_pieces_are_refused_and_nothing_changed() -> None:
    for spoil in ("records", "order", "digest", "short", "more", "newer"):
        driver = filled()
        restore = Restore(driver.store)
        later(driver)
        before = kvs(driver.store)
        commands = restore.commands()
        if spoil == "records":
            commands[1].restore_chunk.records = commands[1].restore_chunk.records[:-3]
        elif spoil == "order":
            commands[2].restore_chunk.records, commands[3].restore_chunk.records = (
                commands[3].restore_chunk.records,
                commands[2].restore_chunk.records,
            )
        elif spoil == "digest":
            commands[-1] = restore.commit(bytes(32))
        elif spoil == "short":
            del commands[-2]
        elif spoil == "more":
            commands[0].restore_begin.total_bytes -= 1
        else:
            commands[0].restore_begin.snapshot.revision = 5
        replies = [driver.apply(command) for command in commands]
        assert replies[-1].WhichOneof("result") == "rejection", spoil
        assert kvs(driver.store) == before, spoil
        assert driver.store.restoring is None, spoil


def test_impossible_revisions_are_refused_without_stopping_a_replica() -> None:
    """Regression: a revision near 2^63 was accepted into the log. Applying it failed on every replica, and again at
    every start."""
    driver = filled()
    restore = Restore(driver.store)
    commands = restore.commands()
    commands[0].restore_begin.snapshot.revision = (1 << 63) - 1
    assert "has a snapshot of a revision" in refusal(driver.apply(commands[0]))
    never_made = KeyValue(key=b"k", mod_revision=5, version=2).SerializeToString()
    piece = record(b"K", bytes(SUB_BYTES) + never_made)
    commands = restore.commands()
    ok(driver.apply(commands[0]))
    chunk = RestoreChunk(id=ID, number=0, records=piece)
    assert "nothing was changed" in refusal(driver.apply(Command(restore_chunk=chunk)))
    assert driver.store.restoring is None


def test_only_one_restore_runs_at_a_time_and_an_aborted_one_allows_the_next() -> None:
    driver = filled()
    one, two = Restore(driver.store), Restore(driver.store, b"restore-id-56789")
    ok(driver.apply(one.commands()[0]))
    assert "is under way" in refusal(driver.apply(two.commands()[0]))
    assert "given up" in refusal(driver.apply(Command(restore_abort=RestoreAbort(id=two.id))))
    ok(driver.apply(Command(restore_abort=RestoreAbort(id=one.id))))
    assert "given up" in refusal(driver.apply(one.commands()[1]))
    for command in two.commands():
        ok(driver.apply(command))


def test_lease_decisions_from_before_a_restore_are_ignored_after_it() -> None:
    driver = filled()
    restore = Restore(driver.store)
    changes: list[LeaseChange] = []
    driver.store.leases.listen(changes.append)
    for command in restore.commands():
        ok(driver.apply(command))
    assert [change.kind for change in changes] == [LeaseChangeKind.RESTORED]
    refusal(driver.expire(7, driver.term))
    late = e.LeaseCheckpointRequest(checkpoints=[e.LeaseCheckpoint(ID=7, remaining_TTL=1)])
    refusal(driver.apply(Command(leader_term=driver.term, lease_checkpoint=late)))
    epoch = driver.store.leases.epoch
    assert epoch == driver.index - 2
    ok(driver.apply(Command(leader_term=driver.term, lease_epoch=epoch, lease_checkpoint=late)))


def test_a_write_from_before_a_restore_is_still_deduplicated_after_it() -> None:
    driver = filled()
    restore = Restore(driver.store)
    driver.put(b"counted", b"once")
    sent = driver.proposals[-1]
    for command in restore.commands():
        ok(driver.apply(command))
    driver.propose(sent)
    assert driver.get(b"counted") is None, "it was applied, answered, and undone: not applied again"


def test_a_restore_invalidates_tokens_and_does_not_switch_authentication_by_accident() -> None:
    driver = filled()
    before_users = Restore(driver.store)
    for command in (
        Command(auth_user_add=e.AuthUserAddRequest(name="root", hashedPassword="hash")),
        Command(auth_role_add=e.AuthRoleAddRequest(name="root")),
        Command(auth_user_grant_role=e.AuthUserGrantRoleRequest(user="root", role="root")),
        Command(auth_enable=AuthEnable(token_key=b"old-key")),
    ):
        ok(driver.apply(command))
    with_users = Restore(driver.store)
    replies = [driver.apply(command) for command in before_users.commands()]
    assert "would turn authentication off" in refusal(replies[-1])
    assert driver.store.auth.enabled

    revision = driver.store.auth.revision
    for command in with_users.commands():
        ok(driver.apply(command))
    auth = driver.store.auth
    assert (auth.enabled, auth.token_key, auth.revision) == (True, b"new-key", revision + 1)

    before_users.begin.force = True
    for command in before_users.commands():
        ok(driver.apply(command))
    assert not driver.store.auth.enabled
    assert driver.store.auth.users == []


def test_equal_logs_give_equal_hashes_at_every_entry() -> None:
    driver = filled()
    restore = Restore(driver.store)
    later(driver)
    for command in restore.commands():
        ok(driver.apply(command))
    driver.put(b"after")
    replay = Store(cluster_id=1)
    for index, proposal in enumerate(driver.proposals, start=1):
        replay.apply(index, driver.term, [proposal])
        assert replay.hash_at(index) == driver.store.hash_at(index)
    assert replay.state_hash() == driver.store.state_hash() != ""


def test_the_replaced_state_is_freed_in_small_steps() -> None:
    driver = filled()
    restore = Restore(driver.store)
    for n in range(2_000):
        driver.put(b"more%05d" % n)
    replaced = driver.store._keyspace
    for command in restore.commands():
        ok(driver.apply(command))
    assert dict.__len__(replaced._live) > 1_000
    for _ in range(8):
        driver.put(b"x")
    assert dict.__len__(replaced._live) == 0
    assert driver.store._replaced == []


def test_freeing_memory_continues_after_a_restore_has_replaced_the_state(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Defragmentation yields to the event loop between two tables. When it resumes, the restore may already be freeing
    the old tables."""
    monkeypatch.setattr(keyspace, "_outgrown", lambda table: True)
    monkeypatch.setattr(store_module, "_DISMANTLE_KEYS_PER_ENTRY", 10)
    driver = filled()
    steps = driver.store.rebuild()
    next(steps)
    for command in Restore(driver.store).commands():
        ok(driver.apply(command))
    wanted = kvs(driver.store)
    assert len(list(steps)) == 1
    assert kvs(driver.store) == wanted


def key_record(**fields: int) -> bytes:
    stored = KeyValue(key=b"k", create_revision=2, mod_revision=2, **fields)
    return record(b"K", bytes(SUB_BYTES) + stored.SerializeToString())


@pytest.mark.parametrize(
    ("records", "reason"),
    [
        pytest.param(key_record(version=0), "a key that was deleted", id="deleted key"),
        pytest.param(key_record(version=1, lease=9), "lease 9, which does not exist", id="missing lease"),
        pytest.param(key_record(version=1) + record(b"L", b""), "has no place here", id="lease after key"),
        pytest.param(record(b"L", b"\xff"), "does not decode", id="invalid record"),
    ],
)
def test_an_invalid_record_ends_the_restore_and_keeps_the_state(records: bytes, reason: str) -> None:
    driver = filled()
    before, restore = kvs(driver.store), Restore(driver.store)
    ok(driver.apply(restore.commands()[0]))
    assert reason in refusal(driver.apply(Command(restore_chunk=RestoreChunk(id=ID, number=0, records=records))))
    refusal(driver.apply(restore.commit()))
    assert (kvs(driver.store), driver.store.restoring) == (before, None)
