"""Syncs on macOS, and the fallbacks for calls that only Linux has."""

import errno
import os
import resource
import sys
from types import SimpleNamespace

import psutil
import pytest

from controlplane.base.files import directories, preallocation
from controlplane.base.host import system
from controlplane.base.host.mount_table import read_mounts
from controlplane.base.processes import process
from controlplane.base.processes.programs import run_program
from controlplane.raft import disk


def record_syncs(monkeypatch, full_sync_errno=0):
    calls = []

    def full_sync(_descriptor, command):
        calls.append(command)
        if full_sync_errno:
            raise OSError(full_sync_errno, os.strerror(full_sync_errno))

    for module in (system, disk):
        monkeypatch.setattr(module, "FULL_SYNC", "full")
    monkeypatch.setattr(system.fcntl, "fcntl", full_sync)
    monkeypatch.setattr(os, "fsync", lambda _: calls.append("fsync"))
    return calls


def test_the_log_and_its_directory_flush_the_cache_of_the_drive(tmp_path, monkeypatch):
    calls, real = record_syncs(monkeypatch), disk.RealDisk(tmp_path)
    file = real.open_append("log")
    file.sync()
    real.fsync_dir("")
    file.close()
    real.close()
    assert calls == ["full", "full"]


def test_a_file_system_without_a_full_sync_gets_fsync(monkeypatch):
    calls = record_syncs(monkeypatch, errno.ENOTSUP)
    system.sync_to_disk(0)
    assert calls == ["full", "fsync"]


def test_a_failed_full_sync_is_reported_and_not_repeated(monkeypatch):
    calls = record_syncs(monkeypatch, errno.EIO)
    with pytest.raises(OSError, match="Input/output error"):
        system.sync_to_disk(0)
    assert calls == ["full"]


def test_macos_is_asked_for_no_more_open_files_than_it_allows(monkeypatch):
    limits = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", lambda _, pair: limits.append(pair[0]))
    monkeypatch.setattr(sys, "platform", "darwin")
    process.raise_open_files_limit()
    assert limits == [10_240]


def test_preallocation_is_unsupported_without_fallocate(tmp_path, monkeypatch):
    monkeypatch.setattr(preallocation.ctypes, "CDLL", lambda *_, **__: object())
    with pytest.raises(OSError, match="not supported"):
        preallocation.preallocate(tmp_path / "spare", 1)


async def test_a_program_runs_without_files_in_memory(monkeypatch):
    monkeypatch.setattr("sys.platform", "darwin")
    assert await run_program(["sh", "-c", "cat >&2"], stdin=b"text") == (0, "text")


def test_a_tree_with_a_mount_is_not_removed_without_proc(tmp_path, monkeypatch):
    (tmp_path / "mounted").mkdir()
    monkeypatch.setattr(directories, "read_mounts", lambda: read_mounts(tmp_path / "missing"))
    monkeypatch.setattr(psutil, "disk_partitions", lambda **_: [SimpleNamespace(mountpoint=str(tmp_path / "mounted"))])
    with pytest.raises(OSError, match="a file system is mounted there"):
        directories.remove_tree(tmp_path)
