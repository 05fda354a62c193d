"""A pod cannot lead restic out of its volume."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from controlplane.client.restic.command import Restic
from node.backup.saving import VolumeUsers
from tests.unit.node.backup.support import WritingPod

pytestmark = [pytest.mark.slow, pytest.mark.hosts]

#: Reads as restic does if a pod has replaced the directory ``swapped`` after restic has listed it.
RESTIC = """#!/bin/sh
case "$*" in *pass=first*) cat v/own v/swapped/file > {seen}; readlink v/swapped >> {seen};; esac
echo '{{"message_type": "summary", "snapshot_id": "abc"}}'
"""


async def test_the_first_pass_reads_symbolic_links_but_cannot_follow_them(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "host").mkdir()
    (tmp_path / "host/file").write_text("a file of the host")
    (tmp_path / "restic").write_text(RESTIC.format(seen=tmp_path / "seen"))
    (tmp_path / "restic").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    pod = WritingPod(tmp_path)
    with pod.process:
        pod.process.kill()
    monkeypatch.setattr(VolumeUsers, "uids", lambda *_: set())
    (pod.path / "own").write_text("rows ")
    (pod.path / "swapped").symlink_to(tmp_path / "host")
    await pod.save(Restic("rest:nowhere", "secret"))
    assert (tmp_path / "seen").read_text() == f"rows {tmp_path / 'host'}\n"
    assert (pod.path / "swapped/file").exists()  # the mounts of the agent and the pods are unchanged
