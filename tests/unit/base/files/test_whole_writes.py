"""A write that the kernel cuts short is an error. A limit on the size of files stands for a full disk."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

LIMIT = """
import os, resource, sys
from controlplane.base.files.whole_writes import *
resource.setrlimit(resource.RLIMIT_FSIZE, (1000, 1000))
"""


@pytest.mark.parametrize(
    "code", ["write_at(1, bytes(2000))", "buffer_stdout(); sys.stdout.buffer.write(bytes(20_000))"]
)
def test_a_short_write_raises(tmp_path: Path, code: str) -> None:
    with (tmp_path / "output").open("wb") as output:
        command = [sys.executable, "-uB", "-c", LIMIT + code]
        done = subprocess.run(command, stdout=output, stderr=subprocess.PIPE, check=False)
    assert b"File too large" in done.stderr
