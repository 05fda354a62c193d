"""The steps that replace the authority, in any order of the machines, with crashes between any two files."""

import os
import random
import shutil
import ssl
from contextlib import suppress
from functools import partial

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.security.identity import user
from controlplane.base.security.pki import Authority
from controlplane.base.security.revocations import Revocations
from controlplane.local.pki import Pki
from controlplane.qd.machine.backups import ClusterKeys
from controlplane.qd.machine.rotation import Rotation, RotationStep, follow_rotation, position_of
from controlplane.qd.machine.saved_keys import KeyEvidence, choose_keys, keys_of_successor, newest_keys
from controlplane.qd.machine.settings import MachineSettings, has_authority_key, pki_of
from controlplane.transport.tls import Reloader

MACHINES = [MachineSettings(f"m{number}", "127.0.0.1", replica=number < 3) for number in (1, 2, 3)]


@pytest.mark.parametrize("seed", range(3))
async def test_all_machines_trust_each_other_at_every_moment(tmp_path, monkeypatch, seed):
    chance, now_ms, first = random.Random(seed), SystemClock().wall_ms(), Pki.create(tmp_path / "m1/pki")
    first.revoke(first.issue(user("eve")).path)
    for machine in MACHINES:
        for who in machine.identities:
            first.issue(who, [machine.name])
    for name in ("m2", "m3"):
        shutil.copytree(first.folder, tmp_path / name / "pki", ignore=shutil.ignore_patterns("ca.key"))
    old_keys, new = ClusterKeys.of(MACHINES[0], tmp_path / "m1"), Authority.create("new", now_ms=now_ms)

    async def renew(folder, who):
        files = pki_of(folder).files(who)
        new.issue(who, names=["x"], now_ms=now_ms).save(files.cert, files.key)

    async def take(step, machine):
        rotation = Rotation(1, step, new.pair.certificate.decode(), new.revoke((), now_ms=now_ms).decode())
        folder = tmp_path / machine.name
        await follow_rotation(folder, machine, rotation, new.pair.key.decode(), partial(renew, folder))

    for step in RotationStep:
        while behind := [one for one in MACHINES if position_of(tmp_path / one.name) < (1, step)]:
            machine = chance.choice(behind)
            with monkeypatch.context() as patch, suppress(ConfigError):
                patch.setattr(os, "replace", lambda old, new: os.rename(old if chance.random() < 0.8 else "", new))
                await take(step, machine)
            pki_of(tmp_path / machine.name).complete_pairs()
            everybody = [Reloader(pki_of(tmp_path / one.name).files(who)) for one in MACHINES for who in one.identities]
            shown = [ssl.PEM_cert_to_DER_cert(one.files.cert.read_text()) for one in everybody]
            assert all(one.trusts(other) for one in everybody[::3] for other in shown)
    await take(RotationStep.TRUST, MACHINES[0])  # a late message
    assert {pki_of(tmp_path / one.name).ca.read_bytes() for one in MACHINES} == {new.pair.certificate}
    assert [has_authority_key(tmp_path / one.name) for one in MACHINES] == [True, False, False]
    new_keys = ClusterKeys.of(MACHINES[0], tmp_path / "m1")
    assert choose_keys([new_keys, old_keys], KeyEvidence(old_keys.files["ca.crt"], {}), {}, "") == new_keys


def test_a_new_authority_retires_the_old_one_for_later_restores():
    old, new = (Authority.create(name, now_ms=10**12).pair.certificate.decode() for name in "ab")
    stolen, fresh = (ClusterKeys({}, {"ca.crt": one, "ca.key": "key"}) for one in (old, new))
    successor = ClusterKeys({}, stolen.without_authority().files | fresh.files)
    assert newest_keys(stolen, [stolen, successor]).files["ca.crt"] == new
    assert keys_of_successor(stolen, fresh).files["ca.crt"] == new, "release 0.8.0 wrote no list of retired CAs"
    assert keys_of_successor(successor, stolen) == successor


def test_the_restore_of_a_predecessor_keeps_the_rotations_and_revocations_of_its_successor():
    old, new, foreign = (Authority.create(name, now_ms=10**12).pair.certificate.decode() for name in "abc")

    def keys(authority, retired, revoked):
        listed = Revocations({revoked: 1}).encode().decode()
        return ClusterKeys({}, {"ca.crt": authority, "retired-authorities.pem": retired, "ca.crt.revoked": listed})

    found = newest_keys(keys(old, "", "alice"), [keys(new, old, "bob"), keys(foreign, "", "carol")])
    assert found.files["ca.crt"] == new
    assert found.without_authority().revocations.generations.keys() == {"alice", "bob"}
