"""The usage of claims in ``kubelet_volume_stats_*``."""

from __future__ import annotations

import os
import threading
from typing import Any

import pytest

from node.serving import usage_paths
from node.stats import disks
from tests.unit.node.stats.support import FakeNode, repeat, values, write
from tests.waiting import eventually


async def test_a_claim_uses_its_own_files_and_has_the_size_of_its_file_system(node: FakeNode) -> None:
    node.add_pod("one", 10, data="orders")
    node.add_pod("two", 20, same="orders")
    volume, disk = node.layout.persistent_volume("orders"), os.statvfs(node.layout.root)
    write(volume, {"deep/file": "x" * 100_000})
    os.link(volume / "deep/file", volume / "again")
    (volume / "out").symlink_to(node.proc)
    found = await node.volumes("orders")
    names = (".", "deep", "again", "out")
    assert found["used_bytes"] == sum(os.lstat(volume / name).st_blocks * 512 for name in names)
    assert (found["inodes_used"], found["capacity_bytes"]) == (4, disk.f_blocks * disk.f_frsize)


async def test_the_series_of_a_claim_end_with_its_last_pod(node: FakeNode) -> None:
    node.add_pod("one", 10, data="orders")
    assert await node.volumes("orders")
    node.workers.clear()
    assert await node.volumes("orders") == {}


async def test_a_volume_that_is_missing_has_no_series(node: FakeNode) -> None:
    node.add_pod("one", 10, data="orders")
    assert await node.volumes("orders")
    node.layout.persistent_volume("orders").rmdir()
    assert await node.volumes("orders") == {}


async def test_a_directory_that_its_pod_has_replaced_with_a_link_is_not_measured(node: FakeNode) -> None:
    """Regression: the agent walked the link's target, and charged it to the pod."""
    node.add_pod("web", 10).spec.volumes.add(name="scratch").volumeSource.emptyDir.SetInParent()
    node.layout.volume("uid-web", "scratch").symlink_to(node.proc)
    node.layout.container_dir("uid-web", "main").symlink_to(node.proc)
    (stats,) = (await node.summary())["pods"]
    assert "volume" not in stats
    assert "rootfs" not in stats["containers"][0]


async def test_the_metrics_of_volumes_are_left_out_if_no_thread_can_start(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: the agent's whole ``/metrics`` failed when the machine had run out of processes."""

    def refuse(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    node.add_pod("one", 10, data="orders")
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        assert await usage_paths.UsagePaths(node.stats, node.clock).volume_metrics() == b""
    assert await node.volumes("orders")


async def test_the_metrics_of_volumes_are_left_out_while_the_state_disk_hangs(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: the agent's whole ``/metrics`` waited for the disk."""
    node.add_pod("one", 10, data="orders")
    real, released = os.readlink, threading.Event()

    def hang(path: Any) -> Any:
        if str(path).endswith("/data"):
            released.wait()
        return real(path)

    monkeypatch.setattr(os, "readlink", hang)
    monkeypatch.setattr(usage_paths, "VOLUMES_S", 0.001)
    try:
        assert await usage_paths.UsagePaths(node.stats, node.clock).volume_metrics() == b""
    finally:
        released.set()
    assert await node.volumes("orders"), "the cancelled scrape has not ended the shared measurement"


async def test_volumes_are_counted_by_kind_and_state(node: FakeNode) -> None:
    node.add_pod("one", 10, data="orders")
    node.add_pod("waiting", 20, data="other")
    node.containers.pop()
    text = await node.stats.volumes.get()
    counts = [values(text, state=f"{state}_state_of_world") for state in ("desired", "actual")]
    assert counts == [{"volume_manager_total_volumes": 2}, {"volume_manager_total_volumes": 1}]


async def test_a_volume_with_too_many_files_reports_its_file_system(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disks, "FILES_MAX", 2)
    node.add_pod("one", 10, data="orders")
    write(node.layout.persistent_volume("orders"), dict.fromkeys("abc", "x"))
    found = await node.volumes("orders")
    assert found["used_bytes"] > 100_000


async def test_a_volume_with_unreadable_files_reports_its_file_system(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(path: str) -> list[str]:
        raise PermissionError(path)

    node.add_pod("one", 10, data="orders")
    with monkeypatch.context() as patch:
        patch.setattr(os, "listdir", refuse)
        assert (await node.volumes("orders"))["used_bytes"] > 100_000


@pytest.mark.parametrize("call", ["statvfs", "listdir"])
async def test_a_hung_volume_takes_one_thread_and_blocks_no_scrape(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    node.add_pod("one", 10, data="hung", more="well")
    assert await node.volumes("hung")
    real, released, blocked = getattr(os, call), threading.Event(), []

    def hang(path: Any) -> Any:
        if str(path).endswith("/hung"):
            blocked.append(path)
            released.wait()
        return real(path)

    monkeypatch.setattr(os, call, hang)
    monkeypatch.setattr(disks, "WAIT_S", 0.001)
    try:
        await node.volumes("well")
        await eventually(lambda: blocked)
        for _ in range(5):
            await repeat(lambda: node.volumes("well"), until=bool)
            assert (await node.summary())["pods"]
        await repeat(lambda: node.volumes("hung"), until=lambda found: bool(found) == (call == "listdir"))
        assert len(blocked) == 1
    finally:
        released.set()
    await repeat(lambda: node.volumes("hung"), until=bool)
