"""The probes that look at a fleet as its owner does."""

from __future__ import annotations

import json
from typing import Any, Final

from chaos.cluster.cluster import run_in_thread
from chaos.cluster.undo import DeviationError, ImpossibleError
from chaos.faults.machines import healthy_machine, machines_of
from chaos.run.trial import Trial

__all__ = ["fleet_whole", "status_problems"]

_AGAIN_S: Final = 1.5


async def status_problems(trial: Trial) -> list[str]:
    """Record and return the problems that ``qd status`` shows. Those of pods are effects, and are left out."""
    asked_ns = trial.recorder.now_ns() if trial.recorder is not None else 0
    problems = [_text(finding) for finding in await _findings(trial) if not finding.get("pods")]
    trial.mark("status", asked_ns=asked_ns, problems=problems)
    trial.cluster.say(f"qd status: {' | '.join(problems) or 'no problem'}")
    return problems


async def fleet_whole(trial: Trial, within_s: float = 90.0) -> bool:
    """Undo all faults. Then wait until the rows can be read, one machine has the address, and ``qd status`` shows no
    problem. Raises DeviationError."""
    if trial.load is None or trial.load.fleet is None:
        raise ImpossibleError("the probe needs the workload `fleet`")
    await trial.undo_all()
    deadline_s = trial.now_s() + within_s
    while True:
        await trial.cluster.clock.sleep(_AGAIN_S)
        if (rows := await trial.load.fleet.count_rows()) is None:
            why = "the rows cannot be read"
        elif len(holders := await run_in_thread(machines_of(trial.cluster).holders)) != 1:
            why = f"{len(holders)} machines have the address"
        else:
            why = " | ".join(map(_text, await _findings(trial)))
        if not why or trial.now_s() > deadline_s:
            break
    if rows is not None:
        trial.mark("rows", acknowledged=rows[0], lost=rows[1])
    if why:
        raise DeviationError(f"the cluster is not whole {within_s:g} s after the faults: {why}")
    return True


async def _findings(trial: Trial) -> list[dict[str, Any]]:
    machines, name = machines_of(trial.cluster).machines, healthy_machine(trial.cluster)
    done = await run_in_thread(machines.ask, name, *machines.command(name), "status", "-o", "json")
    try:
        return list(json.loads(done.stdout)["findings"])
    except ValueError, KeyError:
        return [{"what": f"qd status has failed: {done.stderr.strip()}"}]


def _text(finding: dict[str, Any]) -> str:
    return ": ".join(filter(None, map(finding.get, ("about", "status", "what"))))
