"""``qd proto`` writes files from which a user can generate a client."""

from __future__ import annotations

import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from tests.tidy.sources import ROOT
from tests.unit.qd.cli.commands import qd

API = Path("quarterdeck/v1/api.proto")


@pytest.fixture(autouse=True)
def empty(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_only_public_files_are_written_and_the_next_step_is_named() -> None:
    result = qd("proto")
    assert result.exit_code == 0
    written = result.stdout.splitlines()
    assert {f"proto/{API}", "proto/etcd/rpc.proto", "proto/README.md"} <= set(written)
    assert [name for name in written if "/internal/" in name or "/cri/" in name] == []
    assert "proto/README.md" in result.stderr
    assert qd("proto").exit_code == 0


def test_a_changed_file_is_kept_and_the_command_fails() -> None:
    qd("proto", "api")
    ("api" / API).write_text("mine")
    again = qd("proto", "api")
    assert again.exit_code == 1
    assert f"api/{API} exists" in again.stderr
    assert ("api" / API).read_text() == "mine"


def test_a_folder_that_cannot_be_created_is_named() -> None:
    Path("file").write_text("")
    refused = qd("proto", "file/below")
    assert refused.exit_code == 1
    assert "cannot write file/below" in refused.stderr


@pytest.mark.slow
def test_stubs_from_the_written_files_can_be_imported_beside_the_installed_package() -> None:
    files = [name for name in qd("proto").stdout.splitlines() if name.endswith(".proto")]
    Path("stubs").mkdir()
    protoc = (sys.executable, "-m", "grpc_tools.protoc", "-Iproto", "--python_out=stubs", "--grpc_python_out=stubs")
    subprocess.run([*protoc, *files], check=True)
    program = "from quarterdeck.v1 import api_pb2_grpc; import quarterdeck; assert 'cluster' in dir(quarterdeck)"
    subprocess.run([sys.executable, "-c", program], env={**os.environ, "PYTHONPATH": "stubs"}, check=True)


@pytest.mark.slow
def test_the_wheel_includes_the_files(tmp_path: Path) -> None:
    build = (sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", tmp_path)
    subprocess.run(build, cwd=ROOT, check=True, capture_output=True)
    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as wheel:
        assert {f"quarterdeck/{name}" for name in qd("proto").stdout.splitlines()} <= set(wheel.namelist())
