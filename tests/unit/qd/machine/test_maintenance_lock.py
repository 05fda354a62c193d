"""The maintenance lock through long waits, moves, restores and a store that refuses writes."""

from __future__ import annotations

import subprocess
import sys
from unittest.mock import AsyncMock

import pytest

from controlplane.base.errors import Code, StatusError
from controlplane.client.etcd_client import Failed
from controlplane.diagnosis.maintenance import LOCK_KEY, LOCK_TTL_S, MaintenanceKind
from controlplane.local.procfs import has_ended, own_process
from controlplane.qd.machine.maintenance_lock import LockHeldError, MaintenanceError, read_maintenance
from tests.unit.qd.machine.maintenance_support import FakeAdmin, FakeCluster


@pytest.fixture
def admin(monkeypatch):
    monkeypatch.setenv("SUDO_USER", "alice")
    return FakeAdmin(FakeCluster())


def rotation(admin):
    return admin.lock(MaintenanceKind.ROTATION, "qd certs rotate --force")


async def test_the_lock_outlasts_a_move_and_names_its_operation_owner_and_step(admin):
    async with rotation(admin) as lock:
        await lock.step("sign")
        admin.cluster.renumber_leases()
        await admin.clock.run_for(3 * LOCK_TTL_S)
        with pytest.raises(LockHeldError, match=r"alice@m1 began the rotation .* step: sign"):
            await rotation(admin).check_free()
    assert admin.cluster.keys == {}
    assert admin.cluster.timeline == ["began `qd certs rotate --force`", "finished `qd certs rotate --force`"]


async def test_a_suspended_command_takes_no_further_step_and_keeps_its_successors_lock(admin):
    first = await rotation(admin).__aenter__()
    admin.clock.advance(LOCK_TTL_S + 1)
    async with rotation(admin) as second:
        await second.step("trust")
        with pytest.raises(MaintenanceError, match="lost the maintenance lock"):
            await first.step("sign")
        await first.__aexit__(None)
        state = await read_maintenance(admin.store)
        assert [state.holder, *state.unfinished] == [second.record] * 2


async def test_a_failed_operation_is_reported_with_its_command_but_not_in_a_restored_cluster(admin):
    lock = await rotation(admin).__aenter__()
    await lock.step("sign")
    await lock.__aexit__(MaintenanceError)
    (finding,) = (await read_maintenance(admin.store)).findings(has_holder_ended=False)
    assert str(finding).endswith("last step: sign. To continue it: on m1, run `qd certs rotate --force`")
    admin.cluster.id += 1
    assert (await read_maintenance(admin.store)).unfinished == ()


async def test_a_full_store_allows_a_repair_without_the_lock_but_an_overloaded_one_does_not(admin):
    admin.store.lease_grant = AsyncMock(return_value=Failed(Code.RESOURCE_EXHAUSTED, "database space exceeded"))
    async with rotation(admin) as lock:
        await lock.step("sign")
    assert "cannot take the maintenance lock" in admin.said[0]
    admin.store.lease_grant.return_value = Failed(Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests")
    with pytest.raises(StatusError):
        await rotation(admin).__aenter__()


@pytest.mark.parametrize("value", [b"", b"[]", b"\xff", b'{"host": 5}'])
async def test_an_invalid_value_counts_as_a_held_lock(admin, value):
    await admin.store.put(LOCK_KEY, value)
    with pytest.raises(LockHeldError, match="an unknown program"):
        await rotation(admin).check_free()


def test_only_an_exited_process_of_this_host_has_ended():
    program = "from controlplane.local.procfs import own_process; print(own_process())"
    exited = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert [has_ended(one) for one in (exited, own_process(), f"other{exited}", "")] == [True, False, False, False]


async def test_the_removal_of_a_machine_ends_its_unfinished_upgrade(admin):
    for name in ("m2", "m3"):
        lock = await admin.lock(MaintenanceKind.UPGRADE, "qd upgrade", name).__aenter__()
        await lock.step("replace")
        await lock.__aexit__(MaintenanceError)
    async with admin.lock(MaintenanceKind.REMOVAL, "qd member remove m3", "m3"):
        pass
    assert [one.subject for one in (await read_maintenance(admin.store)).unfinished] == ["m2"]


@pytest.mark.parametrize("checking_s", [0, LOCK_TTL_S / 2 + 1])
async def test_a_refused_repetition_leaves_the_lock_of_a_killed_command_to_expire(admin, monkeypatch, checking_s):
    """Regression: it freed the lock, although the last step of the killed command could still take effect."""
    killed = await rotation(admin).__aenter__()
    await killed.step("sign")
    killed._renewing.cancel()
    monkeypatch.setattr("controlplane.qd.machine.maintenance_lock.has_ended", lambda process: True)
    admin.clock.advance(LOCK_TTL_S / 2)
    refused = await rotation(admin).__aenter__()
    admin.clock.advance(checking_s)
    await refused.__aexit__(MaintenanceError)
    assert (await read_maintenance(admin.store)).holder == (None if checking_s else killed.record)
    admin.clock.advance(LOCK_TTL_S / 2 + 1)
    assert (await read_maintenance(admin.store)).holder is None
