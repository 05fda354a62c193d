"""Other users of a machine cannot enter persistent volumes, although the directories of volumes have the mode 0777."""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand
from node.layout import Layout
from node.runtime.process import ProcessRuntime
from node.storage.persistent_volumes import PersistentVolumes
from tests.conftest import not_run
from tests.unit.node.runtime.process_support import UID, run


@pytest.fixture(params=["/var/tmp", "/tmp"])  # a pod has its own /tmp
def layout(request: pytest.FixtureRequest) -> Iterator[Layout]:
    if os.geteuid() != 0:
        not_run("needs root, to act as other users")
    with tempfile.TemporaryDirectory(dir=request.param) as folder:
        made = Layout(Path(folder))
        made.prepare()
        made.make_pod(UID)
        made.volumes(UID).mkdir()
        made.volume(UID, "data").symlink_to(made.persistent_volume("own"))
        for handle in ("own", "other"):
            PersistentVolumes(made, SystemClock()).make(handle)
        yield made


def stranger_can_enter(directory: Path) -> bool:
    return subprocess.run(["test", "-x", directory], user=4321, group=4321, check=False).returncode == 0


@pytest.mark.parametrize("mounts", [True, False])
async def test_a_host_pod_of_another_user_opens_volumes_only_if_it_has_no_mounts(layout: Layout, mounts: bool) -> None:
    """Regression: after one such pod, every local user could enter each volume whose name they knew."""
    own, other = map(layout.persistent_volume, ("own", "other"))
    runtime = ProcessRuntime(layout, clock=SystemClock(), rand=SystemRand(), mounts=mounts)
    await runtime.start()
    try:
        script = f"echo run >>{layout.volume(UID, 'data')}/file; touch {other}/file"
        for attempt in range(2):
            await runtime.wait((await run(runtime, "sh", "-c", script, attempt=attempt, run_as=(1234, 1234))).id)
        assert stranger_can_enter(own) == (other / "file").exists() == (not mounts)
        await runtime.remove_pod_sandbox(UID)
    finally:
        await runtime.close()
    assert (own / "file").read_text() == "run\nrun\n"
    assert not stranger_can_enter(own)
