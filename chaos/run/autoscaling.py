"""The action that sets the rate of the load ``demand``, and the probes that wait for the cluster to follow it.

The probes only choose the moment of the next step, and the judge decides what a missing change means. So a probe that
gives up returns False, and the experiment continues.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from chaos.cluster.undo import JSON, ImpossibleError
from chaos.faults.autoscaling import app_address, reload_plan
from chaos.judge.autoscaling import HOLD_S, LATENCY_S
from chaos.run.trial import Trial
from chaos.workload.demand import Demand

__all__ = ["first_size_again", "latency_recovers", "pods_wait_for_nodes", "request_rate"]

_POLL_S: Final = 0.1


async def request_rate(trial: Trial, per_s: float = 0) -> JSON:
    """Set the rate. With 0, wait for the outstanding answers."""
    if per_s:
        demand, address = _demand(trial), await app_address(trial.cluster)
        trial.cluster.say(f"{per_s:g} requests per second")
        await demand.set_rate(per_s, address, trial.mark, partial(reload_plan, trial.cluster.local))
    elif trial.load is not None and trial.load.demand is not None:
        if trial.load.demand.timed_out:
            trial.cluster.say(f"no more requests; {len(trial.load.demand.waiting)} still wait for their answers")
        await trial.load.demand.stop(trial.mark)
    return True


async def pods_wait_for_nodes(trial: Trial, within_s: float = 40.0) -> bool:
    """Wait until the autoscaler has added a pod that fits on no node. Give up if a request times out."""
    demand = _observing(trial)
    waited = await _until(
        trial, lambda: any(size.unschedulable for size in demand.sizes), within_s, lambda: demand.timed_out
    )
    size = demand.sizes[-1]
    trial.cluster.say(f"{size.pods} pods, of which {size.unschedulable} wait for a node")
    return waited


async def latency_recovers(trial: Trial, within_s: float = 60.0, latency_s: float = LATENCY_S) -> bool:
    """Wait until all pods are Ready, and the requests of the last seconds were answered within ``latency_s``. Give up
    if a request times out."""
    demand = _observing(trial)
    assert trial.recorder is not None  # there is a load
    now_ns, limit_ns, hold_ns = trial.recorder.now_ns, int(latency_s * 1e9), int((HOLD_S + 1) * 1e9)
    began_ns = now_ns()

    def has_recovered() -> bool:
        since_ns, size = now_ns() - hold_ns, demand.sizes[-1]
        recent = [op for op in demand.requests if op.call_ns >= since_ns]
        slow = sum(op.outcome != "ok" or op.return_ns - op.call_ns > limit_ns for op in recent)
        overdue = any(now_ns() - call_ns > limit_ns for call_ns in demand.waiting.values())
        # This is stricter than the verdict, which also judges the requests that are still under way.
        return since_ns >= began_ns and size.ready == size.pods and not overdue and slow < len(recent) / 50

    recovered = await _until(trial, has_recovered, within_s, lambda: demand.timed_out)
    size = demand.sizes[-1]
    latency = "has recovered" if recovered else "has not recovered"
    trial.cluster.say(f"the latency {latency}, with {size.ready} pods and {len(size.nodes)} nodes")
    return recovered


async def first_size_again(trial: Trial, within_s: float = 90.0) -> bool:
    """Wait until the application has its first number of pods, and the cluster its first nodes."""
    sizes = _observing(trial).sizes
    shrunk = await _until(trial, lambda: sizes[-1].is_like(sizes[0]), within_s)
    state = "is" if shrunk else "is not"
    trial.cluster.say(f"the cluster {state} at its first size (pods: {sizes[-1].pods}, nodes: {len(sizes[-1].nodes)})")
    return shrunk


def _demand(trial: Trial) -> Demand:
    if trial.load is None or trial.load.demand is None:
        raise ImpossibleError("this step needs `qd chaos run`, and `demand` in the workload of the experiment")
    return trial.load.demand


def _observing(trial: Trial) -> Demand:
    demand = _demand(trial)
    if not demand.tasks:
        raise ImpossibleError("no requests are being sent: put the action request_rate before this probe")
    return demand


async def _until(
    trial: Trial, holds: Callable[[], bool], within_s: float, is_hopeless: Callable[[], bool] = lambda: False
) -> bool:
    assert trial.load is not None  # it has the part `demand`
    deadline_s = trial.now_s() + within_s
    while not holds():
        if is_hopeless() or trial.now_s() > deadline_s:
            return False
        trial.load.check()
        await trial.cluster.clock.sleep(_POLL_S)
    return True
