"""Real runc judges where the default runtime mounts volumes, and which layouts it refuses."""

from __future__ import annotations

import io
import json
import os
import subprocess
import tarfile
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from node.runtime.base import Mount
from tests.conftest import find_program, not_run
from tests.unit.node.images.support import Made, save
from tests.unit.node.runtime.image_containers_support import AS_ROOT, Host, image_layer

pytestmark = [pytest.mark.slow, pytest.mark.needs("runc", "runc")]

REFUSED = "refused"
#: The links of the volume ``a``. The image has the link /var/run to /run.
LINKS = {
    "key": "..data/key", "..data": "dir", "near": "dir", "dangling": "new/deep", "absolute": "/elsewhere",
    "up": "../../../../../above", "other": "/b/dir", "image": "/var/run", "loop": "loop", "proc": "/proc/sys",
    "self": "/proc/self/root/through",
}  # fmt: skip
#: Each mount is ``SOURCE:PATH``, or ``SOURCE:PATH:ro``.
LAYOUTS = {
    "inner volume first": "c:/a/x/y b:/a/x a:/a",
    "file over a file": "a:/a b/id:/a/dir/key",
    "file over a file of the image": "b/id:/of-image",
    "file over a key": "a:/a:ro b/id:/a/key:ro",
    "links that stay in the volume": "a:/a b:/a/near/x c:/a/dangling",
    "file on a dangling link": "a:/a b/id:/a/dangling",
    "links that leave the volume": "a:/a b:/a/absolute/x c:/a/up",
    "link into another volume": "a:/a b:/b c:/a/other/x",
    "link to a link of the image": "a:/a b:/a/image/x",
    "link through the root of a process": "a:/a b:/a/self",
    "two paths to one place": "a:/a b:/a/near c:/a/dir",
    "volume over a link of the image": "c:/var/run/x/y b:/var/run a:/var",
    "volume behind a link of the image": "b:/var/run/x a:/run",
    "writable volume in a read-only one": "a:/a:ro b:/a/dir c:/a/dir/new:ro",
    "refused: missing mount point in a read-only volume": "a:/a:ro b:/a/new",
    "refused: directory over a key": "a:/a b:/a/key",
    "refused: file over a directory": "a:/a b/id:/a/near",
    "refused: mount point below a file": "a:/a b:/a/id/x",
    "refused: loop of links": "a:/a b:/a/loop",
    "refused: link into /proc": "a:/a b:/a/proc",
}


def mounts_in(folder: Path, layout: str) -> list[Mount]:
    for name in "abc":
        (folder / name / "dir").mkdir(parents=True)
        (folder / name / "id").write_text(f"{name}\n")
        (folder / name / "dir/key").write_text(f"key of {name}\n")
    for name, target in LINKS.items():
        (folder / "a" / name).symlink_to(target)
    fields = (one.split(":") for one in layout.split())
    return [Mount(path, folder / source, read_only=bool(mode)) for source, path, *mode in fields]


def script_for(mounts: Sequence[Mount]) -> str:
    """Print the place and the content of each mount, and whether it is writable."""
    look = "busybox realpath $p; [ -d $p ] && p=$p/id; cat $p; touch $p && echo writable"
    return f"for p in {' '.join(one.path for one in mounts)}; do {look}; done 2>/dev/null; true"


def entries(folder: Path) -> Mapping[str, bool]:
    return {str(path.relative_to(folder)): path.is_dir(follow_symlinks=False) for path in folder.rglob("*")}


def under_runc(bundle: Path, mounts: Sequence[Mount]) -> str:
    with tarfile.open(fileobj=io.BytesIO(image_layer())) as layer:
        layer.extractall(bundle / "root", filter="tar")
    (bundle / "root/bin/busybox").chmod(0o755)
    binds = [
        {"destination": one.path, "source": str(one.source), "options": ["rbind", "ro" if one.read_only else "rw"]}
        for one in sorted(mounts, key=lambda one: one.path.count("/"))  # as containerd and CRI-O do
    ]
    config = {
        "ociVersion": "1.0.2",
        "process": {"args": ["sh", "-c", script_for(mounts)], "env": ["PATH=/bin"], "cwd": "/"},
        "root": {"path": "root"},
        "mounts": [{"destination": "/proc", "type": "proc"}, {"destination": "/dev", "type": "tmpfs"}, *binds],
        "linux": {"namespaces": [{"type": "mount"}, {"type": "pid"}]},
    }
    (bundle / "config.json").write_text(json.dumps(config))
    argv = [str(find_program("runc")), "--root", str(bundle / "state"), "run", f"layout-{os.getpid()}"]
    done = subprocess.run(argv, cwd=bundle, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    assert done.returncode == 0 or "error mounting" in done.stderr, done.stderr
    return REFUSED if done.returncode else done.stdout


async def test_volumes_are_mounted_where_runc_mounts_them(tmp_path: Path) -> None:
    if os.geteuid() != 0:
        not_run("runc needs root")
    host = Host(tmp_path, "mount")
    save(host.folder / "own.tar", "own:1", image=Made([image_layer()], AS_ROOT))
    await host.runtime.start()
    ours, theirs = {}, {}
    for number, (name, layout) in enumerate(LAYOUTS.items()):
        folder = tmp_path / str(number)
        output = under_runc(folder / "bundle", mounts_in(folder / "theirs", layout))
        assert (output == REFUSED) == name.startswith(REFUSED), name
        theirs[name] = output, entries(folder / "theirs")
        mounts = mounts_in(folder / "ours", layout)
        ended = await host.runtime.wait((await host.run(script_for(mounts), mounts=mounts)).id)
        ours[name] = REFUSED if ended.reason == "StartError" else ended.log_path.read_text(), entries(folder / "ours")
    await host.runtime.close()
    assert [(name, ours[name], theirs[name]) for name in LAYOUTS if ours[name] != theirs[name]] == []
