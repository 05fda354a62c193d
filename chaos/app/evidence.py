"""Observes what the API does not show about an application: the files that its pods write, and the paths that they
answer. The advice depends on both."""

from __future__ import annotations

import asyncio
import os
import stat
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any

import psutil
from yarl import URL

from chaos.cluster.driver import ClusterDriver
from chaos.cluster.target import TargetUrl
from chaos.cluster.workloads import list_messages, workload_of
from chaos.workload.objects import workload_facts
from chaos.workload.stores import is_scratch
from controlplane.base.formats.text import printable
from controlplane.client import ApiClient
from controlplane.pb.k8s.core_v1_pb2 import Pod, Service

__all__ = ["observed_facts", "written_files"]


async def observed_facts(
    driver: ClusterDriver, client: ApiClient, urls: Sequence[TargetUrl]
) -> dict[str, dict[str, Any]]:
    """Return ``Target.facts`` for all workloads. Raises ApiError."""
    groups, services = await asyncio.to_thread(driver.pod_processes), await list_messages(client, Service)
    facts: dict[str, dict[str, Any]] = {}
    for pod in (await client.list(Pod)).items:
        own = facts.setdefault(str(workload_of(pod)), {})
        if files := await asyncio.to_thread(written_files, groups.get(pod.metadata.uid, ())):
            own["open_file"] = min(files)
        near = [one for one in services if one.metadata.namespace == pod.metadata.namespace]
        if answers := _answered(pod, near, urls):
            own["answers"] = answers
    return facts


def written_files(leaders: Collection[int]) -> set[str]:
    """Return the files that these processes and their descendants hold open for writing, as their container names
    them. Logs and temporary files are left out, and so are processes that this user may not inspect."""
    found = set()
    for leader in leaders:
        with suppress(psutil.Error):
            for pid in (leader, *(child.pid for child in psutil.Process(leader).children(recursive=True))):
                with suppress(OSError):  # the process has ended
                    found |= {path for fd in os.listdir(f"/proc/{pid}/fd") if (path := _written(pid, int(fd)))}
    return found


def _written(pid: int, descriptor: int) -> str:
    link = f"/proc/{pid}/fd/{descriptor}"
    with suppress(OSError):  # the file was closed, or is not inside the container
        path = os.readlink(link)
        is_file = descriptor > 2 and os.lstat(link).st_mode & stat.S_IWUSR and stat.S_ISREG(os.stat(link).st_mode)
        if is_file and not is_scratch(path) and "/.agent/" not in path and not path.endswith(" (deleted)"):
            return printable(path)
    return ""


def _answered(pod: Pod, services: Sequence[Service], urls: Sequence[TargetUrl]) -> str:
    """Return ``SCHEME:PATH`` of a URL that leads to the pod's main port, and has a status that a probe accepts."""
    number = workload_facts(pod, services).port
    names = {port.name for one in pod.spec.containers for port in one.ports if port.containerPort == number}
    for service in (one for one in services if set(one.spec.selector.items()) <= set(pod.metadata.labels.items())):
        ports = service.spec.ports
        main = [one.port for one in ports if (one.targetPort.strVal or one.targetPort.intVal) in {number, *names}]
        for one in urls:
            url, is_its = URL(one.url), one.service == f"{service.metadata.namespace}/{service.metadata.name}"
            if is_its and main and (url.port in main or len(ports) == 1) and not one.statuses and not url.query_string:
                return f"{url.scheme}:{one.path or url.path}"
    return ""
