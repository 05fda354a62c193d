"""A sync by a kernel thread whose result cannot be read: the waiting task gets an error."""

from __future__ import annotations

import asyncio
import errno
import os
from pathlib import Path
from typing import Any

import pytest

from controlplane.base.errors import StorageError
from controlplane.raft.disk import RealDisk


async def test_a_sync_whose_completion_cannot_be_read_has_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: the replica waited for ever, and neither led nor stopped."""
    disk = RealDisk(tmp_path)
    file = disk.open_append("a")
    kernel = disk.kernel_sync()
    if kernel is None:
        pytest.skip("this system has no io_submit")
    file.append(b"x")
    synced: asyncio.Future[StorageError | None] = asyncio.get_running_loop().create_future()
    file.begin_sync(synced.set_result)

    def refuse(*_arguments: Any) -> None:
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))

    with monkeypatch.context() as patched:
        patched.setattr(kernel, "_call", refuse)
        async with asyncio.timeout(60):
            assert isinstance(await synced, StorageError)
    file.close()
    disk.close()
