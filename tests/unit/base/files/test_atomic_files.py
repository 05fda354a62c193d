"""The writer of all our files, with a failure after each of its steps."""

import itertools
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from controlplane.base.errors import ConfigError
from controlplane.base.files import atomic_files
from controlplane.base.files.atomic_files import replace_file, replacing, write_private
from controlplane.local.pki import ADMIN, Pki
from controlplane.transport.tls import Reloader


def test_the_content_is_synced_before_the_rename_and_new_names_after_it(tmp_path, monkeypatch):
    path, steps = tmp_path / "new" / "file", []
    monkeypatch.setattr(atomic_files, "sync_to_disk", lambda fd: steps.append((os.fstat(fd).st_size, path.exists())))
    monkeypatch.setattr(atomic_files, "sync_directory", lambda folder: steps.append((folder, path.exists())))
    write_private(path, b"four")
    assert steps == [(tmp_path, False), (4, False), (path.parent, True)]


def test_a_failed_writer_leaves_only_the_old_file(tmp_path):
    replace_file(tmp_path / "file", b"old")
    with pytest.raises(TypeError), replacing(tmp_path / "file") as file:
        file.writelines([b"new", None])
    assert [one.read_bytes() for one in tmp_path.iterdir()] == [b"old"]


def test_concurrent_writers_never_publish_a_part_of_a_file(tmp_path):
    def write_and_read(number):
        replace_file(tmp_path / "file", bytes([number]) * 50_000, durable=False)
        return (tmp_path / "file").read_bytes()

    with ThreadPoolExecutor(4) as pool:
        assert all(data == data[:1] * 50_000 != b"" for data in pool.map(write_and_read, range(100)))


def test_only_abandoned_temporary_files_of_the_same_path_are_removed(tmp_path):
    for name in (".tmp-file-00000000", ".tmp-file-notes", ".tmp-other-00000000"):
        (tmp_path / name).touch()
        os.utime(tmp_path / name, (0, 0))
    (tmp_path / ".tmp-file-11111111").touch()
    replace_file(tmp_path / "file", b"")
    assert sorted(os.listdir(tmp_path)) == [".tmp-file-11111111", ".tmp-file-notes", ".tmp-other-00000000", "file"]


@pytest.mark.parametrize("renames", range(3))
def test_an_interrupted_renewal_leaves_a_key_with_its_certificate(tmp_path, monkeypatch, renames):
    pki, count = Pki.create(tmp_path), itertools.count()
    with monkeypatch.context() as patch:
        patch.setattr(os, "replace", lambda old, new: os.rename(old if next(count) < renames else "", new))
        with pytest.raises(ConfigError):
            pki.issue(ADMIN)
    pki.complete_pairs()
    assert Reloader(pki.admin).identity == ADMIN
