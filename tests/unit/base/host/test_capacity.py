"""The limits of control groups, read from files that the tests write."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from controlplane.base.host import capacity
from controlplane.base.host.capacity import free_bytes, usable_cores

VERSION_2 = {
    "job/cpu.max": "50000 100000",
    "job/step/cpu.max": "max 100000",
    "job/memory.max": "1000",
    "job/memory.current": "700",
    "job/memory.stat": "anon 500\ninactive_file 200",
    "job/step/memory.max": "max",
    "job/step/memory.current": "700",
}
#: A container sees its own group at the root, although its name is a longer path.
VERSION_1 = {
    "cpu,cpuacct/cpu.cfs_quota_us": "50000",
    "cpu,cpuacct/cpu.cfs_period_us": "100000",
    "memory/memory.limit_in_bytes": "1000",
    "memory/memory.usage_in_bytes": "700",
    "memory/memory.stat": "inactive_file 1\ntotal_inactive_file 200",
}


def system(root: Path, groups: str, files: dict[str, str]) -> Path:
    for name, text in {"proc/self/cgroup": groups, **{f"sys/fs/cgroup/{one}": files[one] for one in files}}.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")
    return root


@pytest.mark.parametrize(
    ("groups", "files"), [("0::/job/step", VERSION_2), ("4:memory:/docker/a\n1:cpu,cpuacct:/docker/a", VERSION_1)]
)
def test_the_limits_of_an_enclosing_group_apply(tmp_path, groups, files) -> None:
    root = system(tmp_path, groups, files)
    assert (usable_cores(root), free_bytes(root)) == (0.5, 500)


def test_the_time_of_a_step_follows_a_changed_quota(monkeypatch) -> None:
    for now_s, cores, step_s in ((-10, 0.05, 1.0), (-9.5, 2, 1.0), (-8, 2, 0.0)):
        monkeypatch.setattr(capacity, "_quota_cores", lambda _root, cores=cores: cores)
        assert capacity.slow_step_s(now_s) == step_s


def test_without_a_quota_all_processors_are_usable(tmp_path) -> None:
    unlimited = system(tmp_path / "v1", "1:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"})
    assert usable_cores(unlimited) == usable_cores(tmp_path / "no groups") == len(os.sched_getaffinity(0))
