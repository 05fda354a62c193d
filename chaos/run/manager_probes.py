"""Probes of the controllers and the scheduler, which run in manager processes."""

from __future__ import annotations

from chaos.cluster.managers import active_managers, appointment
from chaos.cluster.undo import DeviationError
from chaos.run.trial import Trial

__all__ = ["controllers_work", "one_manager_works"]


async def controllers_work(trial: Trial, times: int = 1, within_s: float = 10.0) -> bool:
    """Wait until as many pods as the scaled workload requests have a node. This needs working controllers and a working
    scheduler, but no working node."""
    wanted = trial.wanted * times
    pods = trial.cluster.pods

    def bound() -> bool:
        return sum(1 for pod in pods.views() if pod.node and not pod.deleting) >= wanted

    await trial.until(bound, within_s, f"{wanted} pods with a node")
    took_s = trial.since_fault_s()
    trial.cluster.say(f"{wanted} pods have a node after {took_s:.2f} s")
    trial.observed["controllers_s"] = round(took_s, 4)
    return True


async def one_manager_works(trial: Trial, within_s: float = 10.0) -> bool:
    """Wait until only the appointed manager is active. A manager that was replaced while it hung still considers itself
    appointed until the store refuses its first write, or until its replica stops it.

    Raises:
        DeviationError: two managers are active, or one created a pod although the workload was not scaled.
    """
    cluster = trial.cluster
    before = {pod.uid for pod in cluster.pods.views()}

    async def alone() -> bool:
        appointed = await appointment(cluster.kv)
        return appointed is not None and await active_managers(cluster.driver) == {appointed.replica}

    took_s = await trial.until(alone, within_s, "only the appointed manager works")
    if made := [pod.name for pod in cluster.pods.views() if pod.uid not in before]:
        raise DeviationError(f"unwanted pods were created: {', '.join(made)}")
    cluster.say(f"only the appointed manager works after {took_s:.2f} s")
    return True
