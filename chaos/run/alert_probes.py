"""The probes and the action for alerts. They do nothing in a run without Prometheus.

The probes only wait. The verdict says which alert was missing or has not ended.
"""

from __future__ import annotations

from chaos.run.trial import Trial

__all__ = ["alerts_end", "alerts_fire", "prometheus_restart"]


async def alerts_fire(trial: Trial, within_s: float = 30.0) -> bool:
    return trial.monitor is None or await trial.monitor.until_fired(within_s)


async def alerts_end(trial: Trial, within_s: float = 60.0) -> bool:
    return trial.monitor is None or await trial.monitor.until_ended(within_s)


async def prometheus_restart(trial: Trial) -> None:
    if trial.monitor is not None:
        trial.cluster.say("restarting Prometheus without its data")
        await trial.monitor.prometheus.start()
