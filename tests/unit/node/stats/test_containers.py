"""The usage of containers in ``/metrics/cadvisor`` and ``/stats/summary``."""

from __future__ import annotations

import asyncio
import json
import shutil
import threading
from typing import Any

import pytest

from node.stats import collector
from tests.unit.node.stats.support import INTERFACES, FakeNode, values, write
from tests.waiting import eventually

VERSION_1 = {
    "cpu/pods/id-web/cpu.cfs_quota_us": "20000\n",
    "cpu/pods/id-web/cpu.cfs_period_us": "100000\n",
    "cpu/pods/id-web/cpu.stat": "nr_periods 9\nnr_throttled 4\nthrottled_time 500000000\n",
    "cpu/pods/id-web/cpuacct.usage": "7000000000\n",
    "memory/pods/id-web/memory.usage_in_bytes": "1000\n",
    "memory/pods/id-web/memory.stat": "rss 1\ntotal_rss 600\ntotal_cache 300\ntotal_swap 5\ntotal_inactive_file 100\n",
    "blkio/pods/id-web/blkio.throttle.io_service_bytes_recursive": "0:0 Read 11\n0:0 Write 12\nTotal 23\n",
    "blkio/pods/id-web/blkio.throttle.io_serviced_recursive": "0:0 Read 1\n0:0 Write 2\nTotal 3\n",
}
VERSION_2 = {
    "crio-id-web.scope/cpu.max": "20000 100000\n",
    "crio-id-web.scope/cpu.stat": "usage_usec 7000000\nnr_periods 9\nnr_throttled 4\nthrottled_usec 500000\n",
    "crio-id-web.scope/memory.current": "1000\n",
    "crio-id-web.scope/memory.swap.current": "5\n",
    "crio-id-web.scope/memory.stat": "anon 600\nfile 300\ninactive_file 100\n",
    "crio-id-web.scope/io.stat": "0:1 \n0:0 rbytes=11 wbytes=12 rios=1 wios=2 dbytes=0 dios=0\n",
}
OF_GROUPS = {
    "container_cpu_usage_seconds_total": 7,
    "container_spec_cpu_quota": 20_000,
    "container_cpu_cfs_periods_total": 9,
    "container_cpu_cfs_throttled_periods_total": 4,
    "container_cpu_cfs_throttled_seconds_total": 0.5,
    "container_memory_usage_bytes": 1000,
    "container_memory_working_set_bytes": 900,
    "container_memory_rss": 600,
    "container_memory_cache": 300,
    "container_memory_swap": 5,
    "container_fs_reads_bytes_total": 11,
    "container_fs_writes_total": 2,
}


def use_version_2(node: FakeNode, group: str) -> None:
    write(node.groups, VERSION_2)
    write(node.proc, {"self/mountinfo": f"1 1 0:1 / {node.groups} rw - cgroup2 x rw\n", "10/cgroup": f"0::{group}\n"})


async def test_without_control_groups_the_processes_are_summed_and_the_rest_is_absent(node: FakeNode) -> None:
    node.add_pod("web", 10).spec.containers[0].resources.limits["memory"].string = "1Mi"
    node.process(10, cpu_s=2, kib=3)
    node.process(11, 10, cpu_s=1, kib=4)
    found = await node.cadvisor(container="main", image="host", name="id-web", namespace="default", pod="web")
    del found["container_start_time_seconds"], found["container_last_seen"]
    assert found == {
        "container_cpu_usage_seconds_total": 3,
        "container_processes": 2,
        "container_spec_memory_limit_bytes": 1 << 20,
        "container_memory_working_set_bytes": 9 * 1024,
        "container_memory_rss": 7 * 1024,
        "container_memory_swap": 4 * 1024,
        "container_fs_reads_bytes_total": 20,
        "container_fs_writes_bytes_total": 40,
    }


async def test_control_groups_of_version_1_are_read(node: FakeNode) -> None:
    node.add_pod("web", 10)
    write(node.groups, VERSION_1)
    mounts = {"cpu": "cpu,cpuacct", "memory": "memory", "blkio": "blkio"}
    mountinfo = "".join(f"1 1 0:1 /top {node.groups}/{name} rw - cgroup x rw,{has}\n" for name, has in mounts.items())
    groups = "".join(f"1:{has}:/top/pods/id-web\n" for has in mounts.values())
    write(node.proc, {"self/mountinfo": mountinfo, "10/cgroup": f"{groups}0::/\n"})
    assert OF_GROUPS.items() <= (await node.cadvisor(pod="web")).items()


async def test_control_groups_of_version_2_are_read(node: FakeNode) -> None:
    node.add_pod("web", 10)
    use_version_2(node, "/crio-id-web.scope/container")
    assert OF_GROUPS.items() <= (await node.cadvisor(pod="web")).items()
    write(node.groups, {"crio-id-web.scope/cpu.max": "max 100000\n"})
    assert "container_cpu_cfs_periods_total" not in await node.cadvisor(pod="web")


async def test_a_group_that_the_container_shares_with_others_is_ignored(node: FakeNode) -> None:
    node.add_pod("other", 10)
    use_version_2(node, "/crio-id-web.scope")
    assert "container_memory_cache" not in await node.cadvisor(pod="other")


async def test_unreadable_memory_is_not_reported_as_zero(node: FakeNode) -> None:
    node.add_pod("web", 10)
    (node.proc / "10/smaps_rollup").unlink()
    assert "container_memory_working_set_bytes" not in await node.cadvisor(pod="web")
    assert "memory" not in (await node.summary())["pods"][0]
    write(node.proc, {"10/status": "Name:\ta\nRssAnon:\t5 kB\nRssShmem:\t1 kB\n"})
    assert (await node.cadvisor(pod="web"))["container_memory_working_set_bytes"] == 6 * 1024


async def test_counters_do_not_fall_when_a_process_leaves_the_family(node: FakeNode) -> None:
    node.add_pod("web", 10)
    node.process(11, 10, cpu_s=5)
    await node.cadvisor()
    node.process(11, 1, cpu_s=5)
    found = await node.cadvisor(pod="web")
    assert (found["container_cpu_usage_seconds_total"], found["container_fs_writes_bytes_total"]) == (5, 40)


async def test_counters_rise_again_after_a_process_has_left_the_family(node: FakeNode) -> None:
    """Regression: the rate was zero until the remaining processes had used as much as the lost one."""
    node.add_pod("web", 10)
    node.process(11, 10, cpu_s=500)
    await node.cadvisor()
    shutil.rmtree(node.proc / "11")
    await node.cadvisor()
    node.process(10, cpu_s=3)
    write(node.proc, {"10/io": "read_bytes: 10\nwrite_bytes: 27\n"})
    found = await node.cadvisor(pod="web")
    assert (found["container_cpu_usage_seconds_total"], found["container_fs_writes_bytes_total"]) == (503, 47)


async def test_a_child_that_exits_during_a_measurement_is_not_counted_twice(node: FakeNode) -> None:
    node.add_pod("web", 10)
    node.process(11, 10, cpu_s=500)
    await node.cadvisor()
    shutil.rmtree(node.proc / "11")
    await node.cadvisor()
    node.process(10, cpu_s=501)  # the parent has waited for its child
    assert (await node.cadvisor(pod="web"))["container_cpu_usage_seconds_total"] == 501


async def test_the_recent_cpu_usage_does_not_fall_while_a_measurement_is_reused(node: FakeNode) -> None:
    node.add_pod("web", 10)
    node.process(10, cpu_s=2)
    node.clock.advance(2)
    await node.stats.measurement.get()
    node.clock.advance(0.9)
    assert json.loads(await node.stats.short_summary.get())["pods"][0]["cpu"]["usageNanoCores"] == 10**9


async def test_unusual_names_of_groups_and_interfaces_do_not_fail_the_scrape(node: FakeNode) -> None:
    """Regression: Python splits lines at more characters than the kernel forbids in these names."""
    node.add_pod("web", 10)
    use_version_2(node, "/crio-id-web.scope/a\x1cb")
    write(node.proc, {"10/net/dev": INTERFACES.replace("eth0", "a\x1cb")})
    assert OF_GROUPS.items() <= (await node.cadvisor(pod="web")).items()


async def test_a_pod_with_many_interfaces_has_series_for_only_the_first_eight(node: FakeNode) -> None:
    node.add_pod("web", 10)
    write(node.proc, {"10/net/dev": INTERFACES + "".join(f"tap{number}:{' 0' * 16}\n" for number in range(50))})
    network = (await node.summary())["pods"][0]["network"]
    assert (network["name"], len(network["interfaces"])) == ("eth0", 8)


async def test_only_an_interface_that_carries_the_traffic_of_one_pod_is_reported(node: FakeNode) -> None:
    for name, pid in (("routed", 10), ("host", 20), ("relayed", 30)):
        node.add_pod(name, pid)
    write(node.proc, {"10/net/dev": INTERFACES, "30/net/dev": INTERFACES})
    (node.proc / "20/net").symlink_to(node.proc / "self/net")
    node.layout.make_pod("uid-relayed")
    node.layout.pod_network("uid-relayed").touch()
    found = await node.cadvisor(pod="routed", container="", image="host", interface="eth0")
    assert list(found.values()) == [100, 2, 3, 4, 500, 6, 7, 8]
    assert found["container_network_transmit_bytes_total"] == 500
    assert await node.cadvisor(pod="host", container="") == await node.cadvisor(pod="relayed", container="") == {}


async def test_the_series_of_ended_containers_and_deleted_pods_disappear(node: FakeNode) -> None:
    node.add_pod("ended", 10)
    node.add_pod("deleted", 20)
    assert await node.cadvisor(pod="ended")
    shutil.rmtree(node.proc / "10")
    del node.workers["uid-deleted"]
    assert await node.cadvisor(namespace="default") == {}
    assert (await node.summary())["pods"] == []


async def test_the_summary_has_the_fields_of_the_kubelet(node: FakeNode) -> None:
    pod = node.add_pod("web", 10, data="orders")
    pod.spec.containers[0].resources.limits["memory"].string = "1Mi"
    pod.spec.volumes.add(name="scratch").volumeSource.emptyDir.SetInParent()
    write(node.layout.pod("uid-web"), {"main/a": "a", ".logs/main/0.log": "b", ".volumes/scratch/c": "c"})
    node.process(10, cpu_s=5, kib=3)
    (stats,) = (await node.summary())["pods"]
    (container,) = stats["containers"]
    assert stats["podRef"] == {"name": "web", "namespace": "default", "uid": "uid-web"}
    assert (container["cpu"]["usageNanoCores"], container["cpu"]["usageCoreNanoSeconds"]) == (5 * 10**8, 5 * 10**9)
    assert (container["memory"]["workingSetBytes"], container["memory"]["availableBytes"]) == (4096, (1 << 20) - 4096)
    assert [one.get("pvcRef") for one in stats["volume"]] == [{"name": "orders", "namespace": "default"}, None]
    assert stats["ephemeral-storage"]["inodesUsed"] == 6
    short = json.loads(await node.stats.short_summary.get())
    assert short["node"].keys() == {"nodeName", "startTime", "cpu", "memory"}
    assert short["pods"][0].keys() == {"podRef", "startTime", "containers", "cpu", "memory"}


async def test_scrapes_of_100_pods_share_one_measurement_outside_the_event_loop(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The measurement blocks until the loop releases it, so the test would hang if the loop itself measured."""
    for number in range(100):
        node.add_pod(f"web-{number}", 10 + number, data=f"claim-{number}")
    released, calls = threading.Event(), []

    def held(function: Any) -> Any:
        def call(*arguments: Any) -> Any:
            assert threading.current_thread() is not threading.main_thread()
            calls.append(function.__name__)
            released.wait()
            return function(*arguments)

        return call

    for name in ("measure_pods", "cadvisor_metrics", "volume_metrics"):
        monkeypatch.setattr(collector, name, held(getattr(collector, name)))
    bodies = (node.stats.cadvisor, node.stats.summary, node.stats.short_summary, node.stats.volumes)
    scrapes = asyncio.gather(*(body.get() for body in bodies * 25))
    try:
        await eventually(lambda: "measure_pods" in calls)
    finally:
        released.set()
    texts = await scrapes
    assert sorted(calls) == ["cadvisor_metrics", "measure_pods", "volume_metrics"]
    assert values(texts[0], pod="web-99")
    assert len(json.loads(texts[1])["pods"]) == 100
