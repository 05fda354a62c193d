"""A volume inside another volume gets its flags, whatever other containers do to the outer one."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.support import REPOSITORY

#: Mounts ``inner`` twice. If asked to, it replaces a directory of ``outer`` with a link during the second mount.
_PROGRAM = """
import os, sys
from node.runtime.helper import root

folder, is_replaced = sys.argv[1], sys.argv[2] == "True"
outer, inner = (os.open(f"{folder}/{name}", os.O_PATH) for name in ("outer", "inner"))
made = root.Root(f"{folder}/top", "test")
made.add("/qd-outer", outer)
made.add("/qd-other/data", inner, read_only=True)
bind = root.bind

def bind_and_replace(source, target):
    bind(source, target)
    os.rename(f"{folder}/outer/x", f"{folder}/outer/moved")
    os.symlink("../qd-other", f"{folder}/outer/x")

root.bind = bind_and_replace if is_replaced else bind
try:
    made.add("/qd-outer/x/data", inner, read_only=True)
except OSError as error:
    sys.exit(error.strerror)
print(bool(os.statvfs(f"{folder}/top/qd-outer/{'moved' if is_replaced else 'x'}/data").f_flag & os.ST_RDONLY))
"""


@pytest.mark.slow
@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_nested_volume_gets_its_flags_or_the_container_does_not_start(tmp_path: Path, is_replaced: bool) -> None:
    for name in ("outer", "inner", "top"):
        (tmp_path / name).mkdir()
    command = ["unshare", "--map-root-user", "--mount", sys.executable, "-c", _PROGRAM, str(tmp_path), str(is_replaced)]
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert done.stdout == ("" if is_replaced else "True\n"), done.stderr
    assert ("the path has changed" in done.stderr) == is_replaced
