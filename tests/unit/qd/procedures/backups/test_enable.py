"""The options, the secret and the place of ``qd backup enable``."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from controlplane.base.errors import ConfigError, StorageError
from controlplane.kube.backups import BackupSettings
from controlplane.qd.procedures.backups.enable import _take_place
from controlplane.qd.procedures.backups.location import given_secret
from controlplane.recovery.encryption import identity_text, new_identity, read_identities
from controlplane.recovery.place import BackupPlace
from tests.unit.qd.cli.commands import qd

SECRET = new_identity()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_the_secret_is_found_in_a_file_of_any_editor(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "key").write_text(f"Keep this secret:\r\n  {SECRET} \r\n", encoding)
    assert given_secret(tmp_path / "key", "place") == SECRET
    (tmp_path / "key").chmod(0o600)
    assert [identity_text(key) for key in read_identities(tmp_path / "key")] == [SECRET]


def test_a_mistyped_secret_is_refused_and_not_quoted(tmp_path: Path) -> None:
    (tmp_path / "key").write_text(SECRET[:-1])
    with pytest.raises(ConfigError, match="incomplete or mistyped") as refusal:
        given_secret(tmp_path / "key", "place")
    assert SECRET[20:40] not in str(refusal.value)


@pytest.mark.parametrize("option", ["--every=0s", "--trial-every=daily", "--keep=last=0"])
def test_invalid_intervals_and_rules_are_refused(option: str) -> None:
    done = qd("backup", "enable", "place", option)
    assert (done.exit_code, "no cluster" in done.stderr) == (2, False)


def test_a_place_that_the_cluster_has_forgotten_needs_its_secret(tmp_path: Path) -> None:
    new = BackupSettings(place=str(tmp_path / "place"))
    first = _take_place(new, None)
    BackupPlace(first).save_cluster_keys(b"{}")
    (tmp_path / "place" / "volumes").mkdir()
    assert _take_place(first, None) == first
    with pytest.raises(ConfigError, match="qd server --restore"):
        _take_place(new, None)
    (tmp_path / "key").write_text(SECRET)
    with pytest.raises(ConfigError):
        _take_place(new, tmp_path / "key")
    (tmp_path / "key").write_text(first.key)
    assert _take_place(new, tmp_path / "key") == first


def test_an_unrelated_cluster_is_refused_even_with_the_secret(tmp_path: Path) -> None:
    new = BackupSettings(place=str(tmp_path / "place"), cluster_id="1")
    first = _take_place(new, None, "first")
    BackupPlace(first).save_cluster_keys(b"{}")
    (tmp_path / "key").write_text(first.key)
    with pytest.raises(ConfigError, match="backups of another cluster"):
        _take_place(new, tmp_path / "key", "second")
    moved = _take_place(replace(first, place=str(tmp_path / "next")), None, "first")
    assert _take_place(replace(moved, place=first.place), tmp_path / "key", "first") == first


def test_a_machine_that_has_not_mounted_the_place_writes_nothing(tmp_path: Path) -> None:
    settings = _take_place(BackupSettings(place=str(tmp_path / "place")), None)
    with pytest.raises(StorageError, match="mount the backup location"):
        BackupPlace(replace(settings, place=str(tmp_path / "unmounted"))).save_cluster_keys(b"{}")
    assert not (tmp_path / "unmounted").exists()
