"""A process without a supervisor rotates its own log."""

from __future__ import annotations

import os

from controlplane.base.files import log_files
from tests.e2e.support import wait_until


def test_a_long_log_moves_to_an_equally_private_copy_while_its_writer_continues(tmp_path, monkeypatch):
    path, past = tmp_path / "r1.log", tmp_path / "r1.log.1"
    path.touch(0o600)
    monkeypatch.setattr(log_files, "LOG_BYTES_MAX", 4)
    monkeypatch.setenv(log_files.LOG_FILE_VARIABLE, str(path))
    with path.open("ab", buffering=0) as log:
        log.write(b"earlier")
        log_files.rotate_own_log()
        wait_until(lambda: not path.read_text(), 30)
        log.write(b"new")
    assert not log_files.rotate(path)
    assert (past.read_text(), path.read_text(), past.stat().st_mode & 0o777) == ("earlier", "new", 0o600)
    assert log_files.LOG_FILE_VARIABLE not in os.environ
