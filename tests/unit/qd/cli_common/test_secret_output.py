"""A file to which a command's secret is redirected is closed to other accounts."""

from __future__ import annotations

import os
from contextlib import redirect_stdout

import pytest

from controlplane.qd.cli_common.secret_output import echo_secret

pytestmark = pytest.mark.quick


def print_to(path):
    path.chmod(0o664)
    with path.open("a") as file, redirect_stdout(file):
        echo_secret("secret")


def test_a_regular_file_gets_mode_600(tmp_path):
    path = tmp_path / "out"
    path.write_text("note\n")
    print_to(path)
    assert (path.stat().st_mode & 0o777, path.read_text()) == (0o600, "note\nsecret\n")


def test_the_mode_of_a_pipe_stays(tmp_path):
    path = tmp_path / "pipe"
    os.mkfifo(path)
    with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK)) as reader:
        print_to(path)
        assert (path.stat().st_mode & 0o777, reader.read()) == (0o664, "secret\n")


def test_the_user_is_warned_if_the_file_system_ignores_the_mode(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(os, "fchmod", lambda *_: None)
    path = tmp_path / "out"
    path.touch()
    print_to(path)
    assert "other accounts may read the secret" in capsys.readouterr().err
