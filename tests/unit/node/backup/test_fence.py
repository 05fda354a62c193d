"""A node without a session pauses the pods whose volumes may fail over, so that no volume gets two writers."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from controlplane.base.clock import ManualClock
from controlplane.kube.backups import FENCE_S
from node.backup import pause
from node.backup.fence import VolumeFence

pytestmark = pytest.mark.quick


class FencedPod:
    def __init__(self, folder: Path) -> None:
        self.is_paused = False
        self.silent_s = 0.0
        self.fence = VolumeFence(
            folder / "fence.json",
            lambda _: [SimpleNamespace(id="db")],
            lambda: self.silent_s,
            pause.PausedContainers(),
            ManualClock(),
        )
        self.fence.watch(["v"])

    async def stop(self, *_: object) -> None:
        self.is_paused = True

    async def resume(self, *_: object) -> None:
        self.is_paused = False

    async def is_paused_after(self, silent_s: float) -> bool:
        self.silent_s = silent_s
        await self.fence.look()
        return self.is_paused


@pytest.fixture
def pod(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FencedPod:
    pod = FencedPod(tmp_path)
    monkeypatch.setattr(pause, "stop", pod.stop)
    monkeypatch.setattr(pause, "resume", pod.resume)
    return pod


async def test_silence_pauses_a_pod_until_a_session_has_lasted_for_three_looks(pod: FencedPod) -> None:
    states = [await pod.is_paused_after(silent_s) for silent_s in (FENCE_S - 1, FENCE_S, 0, 0, 0)]
    assert states == [False, True, True, True, False]


async def test_an_agent_that_stops_without_a_confirmation_pauses_the_pod(pod: FencedPod) -> None:
    await pod.fence.close()
    assert pod.is_paused
