"""A restore keeps the installation, and ``--with-settings`` revives nothing and shortens no retention."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from controlplane.api.stored.encryption_at_rest import Encryption
from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.rand import SeededRand
from controlplane.client.backup_objects import write_settings
from controlplane.controllers.backups.backups_decide import expired
from controlplane.etcd.kv import LocalKV
from controlplane.kube.backups import BackupSettings, VolumeBackup
from controlplane.kube.pod_moves import REBALANCE
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.etcd.rpc_pb2 import (
    AuthRoleAddRequest,
    AuthRoleDeleteRequest,
    DeleteRangeRequest,
    LeaseGrantRequest,
    PutRequest,
)
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Command
from controlplane.recovery.carry_over import carry_over, for_new_cluster
from controlplane.recovery.installation import Installation, with_installation
from controlplane.recovery.installation_objects import NAMESPACE_KEY, SETTINGS_KEY, InstallationObjects
from controlplane.recovery.installation_report import describe_differences
from controlplane.recovery.readability import samples_of, why_unreadable
from controlplane.recovery.restore import RestoreChoices
from controlplane.store.key_classes import BACKUP_KINDS, STORED_FACTS, KeyClass, fact_of, former_lineage_key
from controlplane.store.keyspace import EVERY_KEY
from controlplane.store.snapshot import load, restored_state
from controlplane.store.store import Store
from controlplane.store.wire import value_of
from tests.fakes.raft import FakeRaft
from tests.unit.api.stored.encryption_at_rest_support import IDENTITY, KEY, OTHER, encryption, provider, rule
from tests.unit.qd.cli.rig import Rig

A = BackupSettings(place="/a", place_id="a", key="first-secret", keep_last=1, keep_daily=9, every_s=30)
B = BackupSettings(place="/b", place_id="b", key="second-secret", keep_last=20, keep_daily=2)


def new_kv(store: Store) -> LocalKV:
    return LocalKV(FakeRaft(store), store, clock=SystemClock(), rand=SeededRand(1))


def installation_of(rig: Rig) -> Installation:
    return Installation.of(load(rig.store.snapshot()))


def with_backups(rig: Rig, settings: BackupSettings) -> Installation:
    rig.do(write_settings(rig.client(), settings))
    return installation_of(rig)


def backups_in(installation: Installation, keys: Encryption | None = None) -> BackupSettings | None:
    return InstallationObjects(installation.keys, keys).backup_settings()


def values_in(state) -> dict[bytes, bytes]:
    return {key: value_of(state.keyspace.get(key).frame) for key in state.keyspace.keys(EVERY_KEY)}


@pytest.mark.parametrize("seed", range(20))
async def test_after_random_changes_each_key_follows_its_class(seed):
    chance, store = random.Random(seed), Store()
    kv = new_kv(store)
    starts = [key for fact in STORED_FACTS for key in fact.keys if key != NAMESPACE_KEY]
    keys = [b"/user", *(start + b"x" if start.endswith((b"/", b"-")) else start for start in starts)]

    async def change() -> None:
        for key in chance.sample(keys, len(keys) // 2):
            if chance.random() < 0.3:
                await kv.delete_range(DeleteRangeRequest(key=key))
            else:
                lease = (await kv.lease_grant(LeaseGrantRequest(TTL=60))).ID if chance.random() < 0.2 else 0
                await kv.put(PutRequest(key=key, value=chance.randbytes(1), lease=lease))

    await change()
    state = load(store.snapshot())
    saved = values_in(state)
    await change()
    present = load(store.snapshot())
    state = with_installation(state, carry_over(Installation.of(present), Installation.of(state)))
    restored = load(restored_state(state, revision_bump=1_000, applied_index=1, cluster_id=store.cluster_id))
    now, after = values_in(present), values_in(restored)
    for key in keys:
        fact = fact_of(key)
        source = now if fact and fact.key_class is KeyClass.INSTALLATION else {} if fact and fact.is_dropped else saved
        assert after.get(key) == source.get(key), key
    assert Installation.of(restored).ttls == Installation.of(present).ttls


def test_backups_stay_as_they_are_and_the_report_quotes_no_secret():
    rig = Rig()
    none, saved, present = installation_of(rig), with_backups(rig, A), with_backups(rig, B)
    assert backups_in(carry_over(present, saved)) == backups_in(carry_over(present, none)) == B
    assert backups_in(carry_over(none, saved)) is None
    lines = describe_differences(present, saved, carry_over(present, saved), None)
    assert "keeps the present backup location: /b (snapshot: /a)" in lines
    assert "keeps the present backup secret" in lines
    assert not any(A.key in line or B.key in line for line in lines)
    assert describe_differences(present, present, carry_over(present, present), None) == []


@pytest.mark.quick
def test_with_settings_takes_the_schedule_but_no_shorter_retention_and_no_replaced_secret():
    rig = Rig()
    saved, present = with_backups(rig, A), with_backups(rig, B)
    assert backups_in(carry_over(present, saved, with_settings=True)) == replace(B, every_s=30, keep_daily=9)


@pytest.mark.quick
def test_with_settings_returns_to_the_location_if_the_secret_is_the_same():
    rig = Rig()
    saved, present = with_backups(rig, A), with_backups(rig, replace(B, key=A.key))
    assert backups_in(carry_over(present, saved, with_settings=True)) == replace(A, keep_last=20, spared_ms=15_000)


def test_a_return_to_an_earlier_location_deletes_none_of_its_backups():
    """The retention there may have been longer than in the snapshot and than now."""
    rig = Rig()
    short = replace(A, keep_last=1, keep_hourly=0, keep_daily=0)
    saved, present = with_backups(rig, short), with_backups(rig, replace(short, place="/b", since_ms=100_000))
    plan = backups_in(carry_over(present, saved, with_settings=True)).plan
    backups = [VolumeBackup(volume="v", snapshot=f"s{s}", time_ms=1000 * s) for s in (10, 20, 30, 200, 300)]
    assert [one.snapshot for one in expired(backups, plan, {"v"}, (), 400_000)] == ["s200"]


@pytest.mark.quick
def test_with_settings_does_not_bring_back_a_deleted_backup_secret():
    saved = with_backups(Rig(), A)
    kind = BACKUP_KINDS.keys[0]
    present = replace(saved, keys={kind: KeyValue(key=kind)})
    assert backups_in(carry_over(present, saved, with_settings=True)) is None


def test_a_taint_that_would_return_is_announced():
    rig = Rig()
    rig.do(rig.client().create(Node(metadata={"name": "n"}, spec={"taints": [{"key": "a", "effect": "NoExecute"}]})))
    saved = installation_of(rig)
    rig.do(rig.client().patch(Node, "n", {"spec": {"taints": None}}))
    present = installation_of(rig)
    lines = describe_differences(present, saved, carry_over(present, saved, with_settings=True), None)
    assert lines == ["takes the snapshot's node taints: a=:NoExecute on n (present: none)"]


def test_with_settings_disables_backups_without_forgetting_their_location():
    rig = Rig()
    saved, present = installation_of(rig), with_backups(rig, B)
    assert backups_in(carry_over(present, saved, with_settings=True)) == replace(B, enabled=False)


def test_a_new_cluster_writes_only_to_the_location_that_its_owner_has_named():
    present = with_backups(Rig(), B)
    assert not backups_in(for_new_cluster(present)).is_active_in("another cluster")
    named = backups_in(for_new_cluster(present, named=A))
    assert (named.place, named.key, named.keep_last) == (A.place, A.key, B.keep_last)


@pytest.mark.parametrize("with_settings", [False, True])
def test_nodes_stay_and_only_with_settings_takes_back_a_cordon_and_the_rebalancer(with_settings):
    rig = Rig()
    client = rig.client()
    for name in ("stays", "leaves"):
        rig.do(client.create(Node(metadata={"name": name})))
    saved = installation_of(rig)
    rig.do(client.delete(Node, "leaves"))
    rig.do(client.create(Node(metadata={"name": "joins"})))
    rig.do(client.patch(Node, "stays", {"spec": {"unschedulable": True}}))
    rig.do(client.patch(Namespace, "kube-system", {"metadata": {"annotations": {REBALANCE: "true", "mine": "new"}}}))
    after = InstallationObjects(carry_over(installation_of(rig), saved, with_settings=with_settings).keys, None)
    assert after.nodes().keys() == {"stays", "joins"}
    assert after.get(after.nodes()["stays"]).spec.unschedulable != with_settings
    assert dict(after.get(NAMESPACE_KEY).metadata.annotations) == ({} if with_settings else {REBALANCE: "true"})


def test_encrypted_settings_stay_without_the_keys_and_are_taken_only_with_them(tmp_path):
    rig, keys = Rig(), encryption(tmp_path, rule("secrets", provider("aesgcm", one=KEY)))
    saved, present = with_backups(rig, A), with_backups(rig, B)
    for one in (saved, present):
        one.keys[SETTINGS_KEY].value = keys.seal(SETTINGS_KEY, one.keys[SETTINGS_KEY].value)
    assert backups_in(kept := carry_over(present, saved), keys) == B
    assert "keeps the present backup location: /b (snapshot: /a)" in describe_differences(present, saved, kept, None)
    with pytest.raises(ConfigError, match="--encryption-provider-config"):
        carry_over(present, saved, with_settings=True)
    taken = carry_over(present, saved, keys, with_settings=True)
    assert (backups_in(taken, keys).every_s, backups_in(taken)) == (A.every_s, None)


@pytest.mark.parametrize("kind", ["aesgcm", "aescbc", "secretbox"])
async def test_one_object_under_a_missing_key_is_found_among_many(tmp_path, kind):
    def keys(**secrets: str) -> Encryption:
        return encryption(tmp_path, rule("secrets", provider(kind, **secrets), IDENTITY))

    kv = new_kv(store := Store())
    for number, sealer in enumerate([keys(new=OTHER)] * 20 + [keys(old=KEY)] * 3):
        key = b"/registry/secrets/default/s%d" % number
        await kv.put(PutRequest(key=key, value=sealer.seal(key, b"k8s\0" + bytes(number))))
    samples = samples_of(load(store.snapshot()).keyspace)
    assert why_unreadable(keys(new=OTHER, old=KEY), samples) == ""
    for wrong in (keys(new=OTHER), keys(new=OTHER, old=OTHER), Encryption({})):
        assert "/registry/secrets/default/s" in why_unreadable(wrong, samples)


def test_the_snapshot_of_another_cluster_keeps_the_present_agents_and_an_own_one_adds_no_lineage():
    present = installation_of(Rig())
    theirs = InstallationObjects(present.keys, None)
    namespace = theirs.get(NAMESPACE_KEY)
    key = former_lineage_key(namespace.metadata.uid)
    namespace.metadata.uid = "another"
    theirs.put(NAMESPACE_KEY, namespace)
    assert key in carry_over(present, replace(present, keys=theirs.keys)).keys
    assert key not in carry_over(present, present).keys


@pytest.mark.quick
def test_with_settings_shortens_no_rule_of_the_retention():
    rig = Rig()
    saved = with_backups(rig, replace(B, keep_last=1, keep_hourly=1, keep_daily=1))
    present = with_backups(rig, replace(B, keep_last=5, keep_hourly=6, keep_daily=7))
    taken = backups_in(carry_over(present, saved, with_settings=True))
    assert (taken.keep_last, taken.keep_hourly, taken.keep_daily) == (5, 6, 7)


@pytest.mark.quick
@pytest.mark.parametrize("encrypted", ["saved", "present"])
def test_with_settings_is_refused_if_either_side_is_unreadable(tmp_path, encrypted):
    rig = Rig()
    keys = encryption(tmp_path, rule("secrets", provider("aesgcm", one=KEY)))
    sides = {"saved": with_backups(rig, A), "present": with_backups(rig, B)}
    secret = sides[encrypted].keys[SETTINGS_KEY]
    secret.value = keys.seal(SETTINGS_KEY, secret.value)
    with pytest.raises(ConfigError, match="cannot read the backup settings"):
        carry_over(**sides, with_settings=True)


@pytest.mark.quick
async def test_an_unreadable_snapshot_is_restored_only_on_request(tmp_path):
    keys = encryption(tmp_path, rule("secrets", provider("aesgcm", one=KEY)))
    key = b"/registry/secrets/default/s"
    await new_kv(store := Store()).put(PutRequest(key=key, value=keys.seal(key, b"k8s\0")))
    keyspace = load(store.snapshot()).keyspace
    RestoreChoices(allow_unreadable=True).check_readable(keyspace)
    with pytest.raises(ConfigError, match="nothing was changed"):
        RestoreChoices().check_readable(keyspace)


@pytest.mark.quick
@pytest.mark.parametrize(("with_settings", "roles"), [(False, []), (True, ["writer"])])
def test_a_deleted_role_returns_only_with_settings(with_settings, roles):
    store = Store()
    raft = FakeRaft(store)
    raft.commit(Command(auth_role_add=AuthRoleAddRequest(name="writer")))
    saved = Installation.of(load(store.snapshot()))
    raft.commit(Command(auth_role_delete=AuthRoleDeleteRequest(role="writer")))
    present = Installation.of(load(store.snapshot()))
    assert [one.name for one in carry_over(present, saved, with_settings=with_settings).auth.roles] == roles
