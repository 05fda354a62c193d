"""Plays the control: the load of the trials without a fault. ``chaos.judge.control`` compares the trials with it."""

from __future__ import annotations

import asyncio
import ipaddress
import os
import struct
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from chaos.cluster.cluster import TestCluster
from chaos.cluster.workloads import list_messages, workload_of
from chaos.history import History, Recorder, load
from chaos.judge.control import background_errors
from chaos.judge.findings import Verdict
from chaos.judge.urls import SLOW, url_results
from chaos.judge.verdict import judge_history
from controlplane.pb.k8s.core_v1_pb2 import Pod, Service

__all__ = ["connections_of", "find_unreached", "idle_workloads", "play_control", "repeat_control"]

#: The short period includes whole slow requests. The long one measures the rate of errors.
_SHORT_S, _LONG_S = 3.0, 20.0


async def play_control(cluster: TestCluster, recorder: Recorder) -> None:
    """Play a short period before the faults, and a long one if a request fails."""
    if cluster.target.urls:
        await _period(cluster, recorder, _SHORT_S, "the same requests without a fault")
        if background_errors(await asyncio.to_thread(load, recorder.path)):
            await _period(cluster, recorder, _LONG_S, "some requests fail; measuring how many")


async def repeat_control(cluster: TestCluster, recorder: Recorder, left_s: float) -> None:
    """Play a long period after the faults, if a trial failed by errors that are too rare for a short period."""
    if left_s > _LONG_S and await asyncio.to_thread(lambda: _failed_narrowly(load(recorder.path))):
        await _period(cluster, recorder, _LONG_S, "few requests failed; looking for such errors without a fault")


async def _period(cluster: TestCluster, recorder: Recorder, seconds: float, purpose: str) -> None:
    cluster.say(f"control: {purpose}")
    recorder.mark("run", 1, "control-began")
    await cluster.clock.sleep(seconds)
    recorder.mark("run", 1, "control-ended")


def _failed_narrowly(history: History) -> bool:
    """Rare errors come about once a second at most. Several failures of only the slow client are dropped requests."""
    return any(
        0 < one.failed <= 2 + one.failing_s and not 1 < one.failed == one.failed_by_part.get(SLOW)
        for trial in judge_history(history).trials
        if trial.verdict is Verdict.FAIL
        for one in url_results(history.ops, trial.window).values()
    )


async def find_unreached(cluster: TestCluster) -> tuple[list[str], list[str]]:
    """Return the workloads and the Services that neither the control's requests nor the check reached. Raises
    ApiError."""
    pods, services = await list_messages(cluster.client, Pod), await list_messages(cluster.client, Service)
    groups = await asyncio.to_thread(cluster.driver.pod_processes)
    connections = await asyncio.to_thread(connections_of, [pid for own in groups.values() for pid in own])
    seen = pods, services, {url.service for url in cluster.target.urls}, connections
    own = {str(name) for name in cluster.target.workloads}
    calls = list(_calls(*seen))
    reached = {workload for _, workloads, is_called in calls if is_called for workload in workloads}
    uncalled = [
        one
        for one, workloads, is_called in calls
        if workloads & own and not is_called and not (one.spec.clusterIP == "None" and workloads <= reached)
    ]  # many headless Services only give the pods of a StatefulSet their names
    return idle_workloads(*seen), sorted(map(_name_of, uncalled))


def idle_workloads(
    pods: Sequence[Pod], services: Sequence[Service], requested: Collection[str], connections: set[tuple[str, str]]
) -> list[str]:
    """Return the workloads behind no Service that is requested or called. Calls without a cluster IP or without TCP may
    leave no trace in ``connections``, so such Services count as called."""
    needed = {
        workload
        for one, workloads, is_called in _calls(pods, services, requested, connections)
        if is_called or one.spec.clusterIP == "None" or any(port.protocol != "TCP" for port in one.spec.ports)
        for workload in workloads
    }
    return sorted({str(workload_of(pod)) for pod in pods} - needed)


def _calls(
    pods: Sequence[Pod], services: Sequence[Service], requested: Collection[str], connections: set[tuple[str, str]]
) -> Iterator[tuple[Service, set[str], bool]]:
    """Yield each Service with the workloads behind it, and whether it was requested or called."""
    owners = {pod.status.podIP: workload_of(pod) for pod in pods}
    called = {address for pair in connections for address in pair} - owners.keys()
    called |= {near for near, far in connections if far in owners and owners[far] != owners.get(near)}
    for one in services:
        selector, near = (
            set(one.spec.selector.items()),
            (p for p in pods if p.metadata.namespace == one.metadata.namespace),
        )
        behind = [pod for pod in near if selector and selector <= set(pod.metadata.labels.items())]
        addresses = {one.spec.clusterIP, *(pod.status.podIP for pod in behind)}
        yield one, {str(workload_of(pod)) for pod in behind}, _name_of(one) in requested or bool(addresses & called)


def _name_of(service: Service) -> str:
    return f"{service.metadata.namespace}/{service.metadata.name}"


def connections_of(leaders: Iterable[int]) -> set[tuple[str, str]]:
    """Return the local and remote IPv4 address of each TCP connection in the networks of this process, of the leaders
    and of their descendants. The kernel also lists the connections that were closed in the last minute."""
    pids, tables = [os.getpid()], {}
    for leader in leaders:
        with suppress(psutil.Error):  # the process has ended
            pids += [leader, *(child.pid for child in psutil.Process(leader).children(recursive=True))]
    for path in (Path(f"/proc/{pid}/net/{name}") for pid in pids for name in ("tcp", "tcp6")):
        with suppress(OSError):  # the process has ended, or the kernel has no IPv6
            if (inode := path.stat().st_ino) not in tables:
                tables[inode] = path.read_text().splitlines()[1:]
    rows = (line.split()[1:3] for lines in tables.values() for line in lines)
    return {(_address(near), _address(far)) for near, far in rows if not far.endswith(":0000")}


def _address(endpoint: str) -> str:
    return str(ipaddress.IPv4Address(struct.pack("=I", int(endpoint.partition(":")[0][-8:], 16))))
