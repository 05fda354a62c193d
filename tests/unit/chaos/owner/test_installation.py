"""Each rule about restores fails for a record with its fault, and passes for a similar one without it."""

from __future__ import annotations

from typing import Any

import pytest

from chaos.judge.findings import Verdict
from chaos.owner.installation import BackupLocation, Installation, OwnerRestore, RestoreRecord, restore_findings

BACKUPS = {"location": "b", "secret": "new", "enabled": True, "schedule": (30, 600), "retention": (40, 0, 30)}
OLD_BACKUPS = {"location": "a", "secret": "old", "enabled": False, "schedule": (60, 600), "retention": (1, 24, 0)}
NOW = {
    "backups": BACKUPS, "addresses": {"10.0.0.2": True}, "rebalancer": True, "cordons": ["m1"], "authority": {"new"},
    "revoked": {"alice"}, "tokens": {"new"}, "pod token": False, "note": "2", "cluster": 1,
}  # fmt: skip
THEN = {
    "backups": OLD_BACKUPS, "addresses": {"10.0.0.1": True}, "rebalancer": False, "cordons": [], "authority": {"old"},
    "revoked": set(), "tokens": {"old"}, "pod token": True, "note": "1", "cluster": 1,
}  # fmt: skip
PLAIN, WITH_SETTINGS, RECOVERY = "snapshot restore FILE", "snapshot restore FILE --with-settings", "server --restore b"
TAKEN_BACKUPS = {**BACKUPS, "enabled": False, "schedule": (60, 600), "retention": (40, 24, 30)}
TAKEN: dict[str, Any] = {"backups": TAKEN_BACKUPS, "addresses": THEN["addresses"], "rebalancer": False, "cordons": []}
GOOD = OwnerRestore(PLAIN, NOW, THEN, {**NOW, "note": "1"})


def violations(record: RestoreRecord) -> str:
    return "; ".join(text for finding in restore_findings(record) for text in finding.violations)


def judged(line: str = PLAIN, point: Installation = THEN, is_refused: bool = False, **after: Any) -> str:
    if line.startswith(RECOVERY):
        after = {"addresses": {}, **after}
    return violations(RestoreRecord([OwnerRestore(line, NOW, point, {**GOOD.after, **after}, is_refused)]))


def test_a_restore_that_takes_only_the_objects_back_passes() -> None:
    assert {one.verdict for one in restore_findings(RestoreRecord([GOOD]))} == {Verdict.PASS}


def test_a_history_without_a_successful_restore_is_inconclusive() -> None:
    refused = OwnerRestore(PLAIN, NOW, THEN, NOW, is_refused=True)
    assert {one.verdict for one in restore_findings(RestoreRecord([refused]))} == {Verdict.INCONCLUSIVE}


@pytest.mark.parametrize("line", [PLAIN, RECOVERY])
@pytest.mark.parametrize("subject", [one for one in NOW if one not in ("note", "cluster")])
def test_no_part_of_the_installation_may_go_back(line: str, subject: str) -> None:
    assert not judged(line)
    assert judged(line, **{subject: THEN[subject]})  # type: ignore[arg-type]


@pytest.mark.parametrize("name", BACKUPS)
def test_each_backup_setting_must_stay(name: str) -> None:
    assert f"left {name} at" in judged(backups={**BACKUPS, name: OLD_BACKUPS[name]})
    assert f"left {name} at None" in judged(backups={})


def test_the_users_objects_go_back_unless_the_restore_is_refused_or_leaves_them_out() -> None:
    assert "ConfigMap at 2" in judged(note="2")
    assert "ConfigMap at 1" in judged(is_refused=True)
    assert "ConfigMap at 1" in judged(f"{PLAIN} -n kube-system")
    assert not judged(WITH_SETTINGS, is_refused=True, note="2")


def taken(point: Installation = THEN, line: str = WITH_SETTINGS, **after: Any) -> str:
    return judged(line, point, **{**TAKEN, **after})


@pytest.mark.parametrize("subject", TAKEN)
def test_with_settings_takes_the_settings_of_the_snapshot(subject: str) -> None:
    assert not taken()
    assert taken(**{subject: NOW[subject]})  # type: ignore[arg-type]


@pytest.mark.parametrize("backups", [BACKUPS, OLD_BACKUPS])
def test_with_settings_takes_the_maximum_of_both_retentions(backups: dict[str, Any]) -> None:
    assert "must be (40, 24, 30)" in taken(backups={**TAKEN_BACKUPS, "retention": backups["retention"]})


def test_with_settings_takes_the_location_only_if_the_secret_is_unchanged() -> None:
    moved, same_secret = {**TAKEN_BACKUPS, "location": "a"}, {**THEN, "backups": {**OLD_BACKUPS, "secret": "new"}}
    assert "left location at a" in taken(backups=moved)
    assert "left location at b" in taken(same_secret)
    assert not taken(same_secret, backups=moved)


def test_with_settings_disables_backups_that_the_snapshot_did_not_have() -> None:
    assert not taken({**THEN, "backups": {}}, backups={**BACKUPS, "enabled": False})
    assert "left enabled at True" in taken({**THEN, "backups": {}}, backups=BACKUPS)


def test_with_settings_takes_neither_the_addresses_nor_the_location_of_another_cluster() -> None:
    point = {**THEN, "cluster": 0, "backups": {**OLD_BACKUPS, "secret": "new"}}
    assert not taken(point, addresses=NOW["addresses"])
    assert "left addresses at" in taken(point)


def test_a_recovery_takes_no_addresses_and_only_the_named_location() -> None:
    assert "left addresses at" in judged(RECOVERY, addresses=NOW["addresses"])
    point, line = {**THEN, "backups": {**OLD_BACKUPS, "secret": "new"}}, f"{RECOVERY} --with-settings"
    assert not taken(point, line, addresses={})
    assert "left location at a" in taken(point, line, addresses={}, backups={**TAKEN_BACKUPS, "location": "a"})


@pytest.mark.parametrize("subject", ["authority", "revoked", "tokens", "pod token"])
def test_with_settings_revives_no_credential(subject: str) -> None:
    assert taken(**{subject: THEN[subject]})  # type: ignore[arg-type]


def test_with_settings_revives_no_backup_secret() -> None:
    assert "left secret at old" in taken(backups={**TAKEN_BACKUPS, "secret": "old"})


def test_only_a_recovery_may_replace_the_join_tokens() -> None:
    assert "dropped the join tokens new" in judged(tokens=set())
    assert "revived the join token old" in judged(tokens={"new", "old"})
    assert not judged(RECOVERY, tokens={"printed"})


def test_a_new_authority_must_differ_from_the_old_ones() -> None:
    line = f"{RECOVERY} --new-authority"
    assert not judged(line, authority={"newest"}, revoked=set())
    assert "an old CA" in judged(line)
    assert "an old CA" in judged(line, authority={"newest", "old"})


def test_wrong_addresses_and_failed_commands_are_violations() -> None:
    silent = OwnerRestore(PLAIN, NOW, THEN, GOOD.after, wrong_addresses=("no machine has 10.0.0.2",))
    assert "no machine has" in violations(RestoreRecord([silent]))
    assert "exited with 1" in violations(RestoreRecord([GOOD], errors=["`qd backup now` exited with 1"]))


@pytest.mark.parametrize(
    ("keep_last", "gone", "is_violation"),
    [(40, "aa11", True), (4, "aa11", True), (1, "aa11", False), (1, "cc33", True), (40, "draft", False)],
)
def test_only_the_retention_may_delete_a_listed_backup(keep_last: int, gone: str, is_violation: bool) -> None:
    files = {f"volumes/snapshots/{name}": float(time) for time, name in enumerate(["aa11", "bb22", "draft", "cc33"])}
    location = BackupLocation("b", keep_last, listed={f"volumes/snapshots/{one}" for one in ("aa", "bb", "cc")})
    location.observe(files)
    location.observe({path: time for path, time in files.items() if not path.endswith(gone)})
    assert ("b lost 1 backups" in violations(RestoreRecord([GOOD], [location]))) == is_violation


def test_a_retired_location_gets_only_the_writes_that_had_begun() -> None:
    record = RestoreRecord([GOOD], [location := BackupLocation("a", retired_s=100.0)])
    location.observe({"keys/1": 90.0, "log/1": 101.0})
    assert not violations(record)
    location.observe({"keys/1": 130.0, "log/1": 101.0})
    assert "a got 1 files, such as keys/1" in violations(record)
    location.retired_s = float("inf")  # the owner returns to the location
    location.observe({"keys/1": 130.0, "log/2": 140.0})
    assert "a got 1 files, such as keys/1" in violations(record)
