"""``qd doctor`` on the machine m2 asks the join server of m1 whether the cluster still accepts it."""

from __future__ import annotations

import asyncio
import shutil
import socket

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.security.pki import Authority
from controlplane.base.security.revocations import Revocations
from controlplane.local.pki import ADMIN, Pki
from controlplane.qd.doctor.check import Host
from controlplane.qd.doctor.checkup import check_up, role_of_machine
from controlplane.qd.doctor.membership import membership
from controlplane.qd.machine.join_server import JoinServer
from controlplane.qd.machine.removed import delete_keys
from controlplane.qd.machine.revoking import names_of_machine
from controlplane.qd.machine.rotation import Rotation, RotationStep, follow_rotation
from controlplane.qd.machine.settings import PORT, MachineSettings, pki_of
from tests.unit.qd.machine.joining_support import FIRST, SECOND, Cluster

TRUST, SIGN, RETIRE = RotationStep


@pytest.fixture(autouse=True, params=["replica", "node"])
def machines(tmp_path, request, monkeypatch):
    monkeypatch.setattr("controlplane.qd.doctor.membership._TIMEOUT_S", 60.0)
    Pki.create(tmp_path / "m1/pki")
    shutil.copytree(tmp_path / "m1", tmp_path / "m2")
    more = {"replica": request.param == "replica", "endpoints": (f"{FIRST}:{PORT + 1}",)}
    for one in (MachineSettings("m1", FIRST), MachineSettings("m2", SECOND, **more)):
        one.save(tmp_path / one.name)
        for who in one.identities:
            pki_of(tmp_path / one.name).issue(who, [] if who == ADMIN else [one.address])


def check(root):
    return dict(check_up(role_of_machine(root / "m2", {}), Host(is_root=True, files=root, run=lambda *_: "")))


async def check_beside_m1(root, **settings):
    server = JoinServer(root / "m1", MachineSettings("m1", FIRST, **settings), Cluster(), clock=SystemClock())
    await server.start()
    try:
        return await asyncio.to_thread(check, root)
    finally:
        await server.stop()


async def rotate(root, **last_steps):
    new = Authority.create("new", now_ms=SystemClock().wall_ms() + 60_000).pair
    for name, last in last_steps.items():
        for step in [*RotationStep][:last]:
            rotation = Rotation(1, step, new.certificate.decode(), "")
            await follow_rotation(root / name, MachineSettings.load(root / name), rotation, new.key.decode(), None)


def assert_locked_out(reports, why):
    (defect,) = reports["membership"].defects
    assert why in defect.what
    assert "`qd join ADDRESS --token TOKEN` here, which keeps this machine's volumes" in defect.fix
    assert not reports.keys() & {"certificates", "replicas"}


@pytest.mark.parametrize("step", [0, TRUST])
async def test_the_doctor_advises_qd_join_after_a_missed_rotation(tmp_path, step):
    await rotate(tmp_path, m1=RETIRE, m2=step)
    assert_locked_out(await check_beside_m1(tmp_path), "missed a rotation")


@pytest.mark.parametrize(("theirs", "ours"), [(0, 0), (TRUST, 0), (SIGN, TRUST), (RETIRE, SIGN)])
async def test_a_machine_that_follows_a_rotation_is_accepted(tmp_path, theirs, ours):
    await rotate(tmp_path, m1=theirs, m2=ours)
    reports = await check_beside_m1(tmp_path)
    assert reports["membership"].note == f"accepted by {FIRST}:{PORT}"
    assert reports.keys() >= {"certificates", "replicas"}


@pytest.mark.parametrize(("rotated", "cluster_token"), [("m2", ""), ("m1", "another")])
async def test_an_outdated_machine_or_another_cluster_proves_nothing(tmp_path, rotated, cluster_token):
    await rotate(tmp_path, **{rotated: RETIRE})
    assert (await check_beside_m1(tmp_path, cluster_token=cluster_token))["membership"].note.startswith("unknown")


@pytest.mark.parametrize("knows", ["m1", "m2"])
async def test_the_doctor_advises_qd_join_on_a_revoked_machine(tmp_path, knows):
    Revocations().revoking(names_of_machine("m2"), 5).add_to(pki_of(tmp_path / knows).revoked_names)
    assert_locked_out(await check_beside_m1(tmp_path), "revoked")


def test_without_an_answer_only_a_recorded_removal_counts(tmp_path):
    assert check(tmp_path)["membership"].note.startswith("unknown")
    delete_keys(tmp_path / "m2")
    assert_locked_out(check(tmp_path), "removed")


@pytest.mark.quick
def test_a_join_server_that_never_answers_leaves_the_membership_unknown(tmp_path, monkeypatch):
    limits_s = []

    def connect(_address, timeout_s, *_):
        limits_s.append(timeout_s)
        raise TimeoutError

    monkeypatch.setattr(socket, "create_connection", connect)
    report = membership(role_of_machine(tmp_path / "m2", {}), Host(is_root=True, files=tmp_path, run=lambda *_: ""))
    assert (report.is_checked, limits_s) == (False, [60.0])
