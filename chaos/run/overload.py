"""What a trial of overload observes: the replicas' memory, the agents' sessions, and the recovery of the clients."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

import aiohttp
import psutil

from chaos.cluster.cluster import TestCluster
from chaos.cluster.driver import Capability, ClusterDriver
from chaos.cluster.undo import JSON, FaultError, Injection
from chaos.faults.floods import active, until_tally
from chaos.flood import tenant
from chaos.flood.generators import GeneratorTally
from chaos.judge.budgets import TrialBudgets
from chaos.judge.overload import LOAD_RECOVERED
from chaos.run.trial import Trial
from controlplane.base.limits import MIB

__all__ = ["delete_noisy_account", "load_recovers", "observing_strain"]

_SAMPLE_S: Final = 0.1
_SESSION_ENDS: Final = "quarterdeck_agent_session_ends_total"
_SCRAPE_S: Final = 10.0
#: A generator needs this time to notice that its connections have broken.
_NOTICED_S: Final = 0.5
_REVOKED_S: Final = 60.0


@asynccontextmanager
async def observing_strain(trial: Trial, budgets: TrialBudgets) -> AsyncIterator[None]:
    """Add ``memory_mib`` and ``sessions_lost`` of this block to the trial's observations, if they have budgets."""
    driver = trial.cluster.driver
    has_budget = budgets.memory_mib is not None or budgets.sessions_lost is not None
    if not (has_budget and driver.can(Capability.MEASURE_PROCESSES)):
        yield
        return
    ends_before, idle = await _session_ends(driver), _memory_mib(driver)
    peaks = dict(idle)

    async def sample() -> None:
        while True:
            await trial.cluster.clock.sleep(_SAMPLE_S)
            for name, size_mib in _memory_mib(driver).items():
                peaks[name] = max(peaks.get(name, 0), size_mib)

    sampling = asyncio.create_task(sample())
    try:
        yield
    finally:
        sampling.cancel()
        await asyncio.wait([sampling])
    if not sampling.cancelled():
        sampling.result()
    ends = await _session_ends(driver)
    trial.observed["memory_mib"] = {name: [size_mib, peaks[name]] for name, size_mib in idle.items()}
    trial.observed["sessions_lost"] = {name: ends[name] - ends_before[name] for name in ends if name in ends_before}


def _memory_mib(driver: ClusterDriver) -> dict[str, int]:
    """Return the resident memory of each running replica."""
    found = {}
    for replica in driver.spec.replicas:
        if (pid := driver.process_control().pid(replica.name)) is not None:
            with suppress(psutil.NoSuchProcess):
                found[replica.name] = psutil.Process(pid).memory_info().rss // MIB
    return found


async def _session_ends(driver: ClusterDriver) -> dict[str, int]:
    """Return how many sessions each agent has lost since its start. An agent that does not answer is left out."""
    found = {}
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(_SCRAPE_S), raise_for_status=True) as session:
        for node in driver.spec.nodes:
            with suppress(aiohttp.ClientError, TimeoutError):
                async with session.get(f"http://{node.metrics}/metrics") as answer:
                    samples = [line for line in (await answer.text()).splitlines() if line.startswith(_SESSION_ENDS)]
                if samples:
                    found[node.name] = sum(round(float(line.split()[-1])) for line in samples)
    return found


async def load_recovers(trial: Trial, within_s: float = 120.0) -> bool:
    """Wait until every crowd is connected and the bystanders are served quickly. The time counts from the last fault or
    the last healing, whichever was later. The steady load continues meanwhile.

    Raises:
        FaultError: the load has neither bystanders nor a crowd, so there is nothing to measure.
    """
    cluster, crowds = trial.cluster, active(trial.cluster, "crowd")
    if trial.load is not None and trial.load.bystanders is None and not crowds:
        raise FaultError("load_recovers has no clients to observe: add api to the workload, or the action crowd")
    since_s = max(trial.last_fault_s, trial.last_heal_s) or trial.now_s()  # Chaos Toolkit's trials know neither
    recovered_s = since_s
    for crowd in crowds:
        recovered_s = max(recovered_s, await _connected_s(cluster, crowd, within_s))
    if trial.load is not None and (bystanders := trial.load.bystanders) is not None:
        what = "renewals and other requests are answered quickly again"
        await trial.until(lambda: bystanders.recovered_s(recovered_s) is not None, within_s, what)
        recovered_s = bystanders.recovered_s(recovered_s) or recovered_s
    took_s = recovered_s - since_s
    cluster.say(f"all clients are served as before after {took_s:.2f} s")
    trial.mark(LOAD_RECOVERED)
    trial.observed["load_recovered_s"] = round(max(took_s, trial.observed.get("load_recovered_s", 0.0)), 4)
    return True


async def _connected_s(cluster: TestCluster, crowd: Injection, within_s: float) -> float:
    """Wait until all clients of a crowd are connected, and return when the last of them connected."""
    clients, noticed_s = crowd.args["clients"], cluster.clock.monotonic() + _NOTICED_S

    def is_complete(tally: GeneratorTally) -> bool:
        return bool(tally.at_s > noticed_s and tally.connected == clients)

    what = f"{clients} clients connect again"
    return (await until_tally(cluster, crowd.args["generator"], is_complete, within_s, what)).complete_s


async def delete_noisy_account(trial: Trial) -> JSON:
    """Delete the service account of the floods, and wait until the replicas deny its requests."""
    cluster, began_s = trial.cluster, trial.now_s()
    floods = [flood for flood in active(cluster, "flood") if not flood.args["behaviour"].startswith("etcd-")]
    if not floods:
        raise FaultError("no service account floods the cluster: put the action flood before this one")
    async with tenant.administrator(cluster.driver) as client:
        await client.request("DELETE", tenant.account_path(tenant.TENANT, tenant.NOISY))
    took_s = trial.now_s() - began_s
    cluster.say(f"the administrator has deleted the noisy account in {took_s:.2f} s")
    trial.observed["account_deleted_s"] = round(took_s, 4)
    if cluster.driver.spec.tls:  # without TLS, requests have no tokens
        what = "requests of the deleted account are denied"
        await until_tally(cluster, floods[0].args["generator"], lambda tally: tally.denied > 0, _REVOKED_S, what)
    return True
