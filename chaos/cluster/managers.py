"""Manager processes, which run the controllers and the scheduler. Each replica has one, and the leader appoints one of
them."""

from __future__ import annotations

import asyncio
import json
import urllib.request
from dataclasses import dataclass
from typing import Final

import psutil

from chaos.cluster.driver import ClusterDriver
from controlplane.client import EtcdClient
from controlplane.client.fenced import MANAGER_KEY
from controlplane.local.procfs import stat_of
from controlplane.qd.local_cluster.cluster import LocalCluster

__all__ = ["Appointment", "active_managers", "appointment", "manager_process"]

_MODULE: Final = "controlplane.manager"
_SCRAPE_S: Final = 3.0
#: Only an active manager exports these metrics.
_OBJECTS: Final = b"\nkube_"


@dataclass(frozen=True, slots=True)
class Appointment:
    """The appointment of a manager. ``replica`` is the replica whose manager is appointed, and ``revision`` is the
    revision of the write that appointed it."""

    replica: str
    revision: int


async def appointment(kv: EtcdClient, *, serializable: bool = False) -> Appointment | None:
    """Return the latest appointment, or None if there was none. ``serializable``: read the state of one replica, which
    also works without a quorum. Raises ApiError."""
    found = await kv.get(MANAGER_KEY, serializable=serializable)
    return Appointment(str(json.loads(found.value)["manager"]), found.mod_revision) if found is not None else None


def manager_process(local: LocalCluster, replica: str) -> tuple[int, int] | None:
    """Return pid and start time (in ticks since boot) of a replica's manager process, or None if none runs on this
    machine."""
    pid = local.processes.pid(replica)
    if pid is None:
        return None
    try:
        for child in psutil.Process(pid).children():
            if _MODULE in child.cmdline() and (stat := stat_of(child.pid)) is not None:
                return child.pid, stat.start_ticks
    except psutil.NoSuchProcess:
        pass  # the replica or its manager ended during the search
    return None


async def active_managers(driver: ClusterDriver) -> set[str]:
    """Return the replicas whose managers are active, according to their metrics. A manager that does not answer counts
    as inactive."""
    credentials = driver.credentials()
    context = credentials.client if credentials is not None else None
    scheme = "https" if context is not None else "http"

    def works(address: str) -> bool:
        try:
            with urllib.request.urlopen(f"{scheme}://{address}/metrics", timeout=_SCRAPE_S, context=context) as answer:  # noqa: S310
                return _OBJECTS in answer.read()
        except OSError:
            return False

    replicas = driver.spec.replicas
    found = await asyncio.gather(*(asyncio.to_thread(works, replica.metrics) for replica in replicas))
    return {replica.name for replica, working in zip(replicas, found, strict=True) if working}
