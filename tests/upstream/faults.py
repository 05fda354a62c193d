"""Breaks the control plane with the chaos module while the suite runs, and judges a load of keys beside it."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from itertools import count, cycle
from pathlib import Path
from typing import Final

from chaos.cluster.cluster import TestCluster
from chaos.cluster.machine_cluster import MachineCluster
from chaos.cluster.target import Target
from chaos.cluster.undo import FaultError
from chaos.faults.machines import machines_of
from chaos.history import Header, Recorder, load
from chaos.judge.findings import Finding, judge, worst
from chaos.judge.verdict import judge_history
from chaos.run.observers import ReplicaObserver
from chaos.run.trial import Trial
from chaos.workload.load import Load, Rates
from controlplane.qd.machine.running import REPLICA, processes_of
from tests.upstream.machines import NODES

__all__ = ["FAULTS", "GRACE", "FaultRecord", "under_faults"]

#: One test keeps a bare watch for a minute, and does not resume it.
GRACE: Final = "--replica-arg=--shutdown-grace-ms=60000"
_PERIOD_S: Final = 30.0
_FROZEN_S: Final = 5.0
_RECOVERY_S: Final = 180.0
_STOPPED: Final = re.compile(r"^\S+ I \S+ event=stopped ", re.MULTILINE)
#: The load leaves the processors to the suite.
_RATES: Final = Rates(writes=3.0, reads=3.0)


@dataclass(slots=True)
class FaultRecord:
    """How often each fault has hit, and the verdicts about the load."""

    hits: Counter[str] = field(default_factory=Counter)
    findings: list[Finding] = field(default_factory=list)

    def __str__(self) -> str:
        hits = ", ".join(f"{number} {what}" for what, number in self.hits.items()) or "no fault"
        verdict = worst(one.verdict for one in self.findings).value
        return f"{hits}; no lost write, and linearizable: {verdict}" if self.findings else ""


async def _hit(
    trial: Trial, target: str, process: str, state: str, wait: Callable[[], Awaitable[None]] | None = None
) -> bool:
    """Inject one fault, and wait until all replicas serve again. Return whether there was such a process."""
    cluster = trial.cluster
    active = await trial.inject("bad-process", {"target": target, "process": process, "state": state})
    try:
        if wait:
            await wait()
    finally:
        await trial.undo(active)
    if not await cluster.replicas.until_caught_up(_RECOVERY_S, lambda: cluster.driver.check_alive(NODES)):
        raise FaultError(f"{active.entry.injection.says}, and not every replica serves {_RECOVERY_S:g} s later")
    return bool(active.facts["processes_hit"])


async def _leader(trial: Trial) -> str:
    while (leader := (await trial.cluster.look()).leader) is None:  # noqa: ASYNC110
        await asyncio.sleep(0.1)
    return leader


async def _kill_leaders(trial: Trial, hits: Counter[str]) -> None:
    """Kill the leader in each period. In between, kill the active manager or freeze a follower."""
    for number in count():
        began_s = trial.now_s()
        hits["killed leaders"] += await _hit(trial, await _leader(trial), "replica", "killed")
        await asyncio.sleep(began_s + _PERIOD_S / 2 - trial.now_s())
        if number % 2:
            follower = sorted(set(NODES) - {await _leader(trial)})[trial.rand.randint(0, 1)]
            hits["frozen followers"] += await _hit(
                trial, follower, "replica", "frozen", partial(asyncio.sleep, _FROZEN_S)
            )
        else:
            hits["killed managers"] += await _hit(trial, "manager", "manager", "killed")
        await asyncio.sleep(began_s + _PERIOD_S - trial.now_s())


async def _restart_in_turn(trial: Trial, hits: Counter[str]) -> None:
    """Terminate a replica in each period, unless the last one needs longer. Its machine starts it again."""
    for name in cycle(NODES):
        log = processes_of(machines_of(trial.cluster).machines.folder / name).log_path(REPLICA)
        began_s, before = trial.now_s(), set(_STOPPED.findall(log.read_text()))
        await _hit(trial, name, "replica", "terminated", partial(_until_stopped, log, before))
        hits["graceful restarts"] += 1
        await asyncio.sleep(began_s + _PERIOD_S - trial.now_s())


async def _until_stopped(log: Path, earlier_stops: set[str]) -> None:
    for _ in range(int(_RECOVERY_S)):
        await asyncio.sleep(1)
        if set(_STOPPED.findall(await asyncio.to_thread(log.read_text))) - earlier_stops:
            return
    raise FaultError(f"a replica has not stopped gracefully; see {log}")


FAULTS: Final[Mapping[str, Callable[[Trial, Counter[str]], Awaitable[None]]]] = {
    "kills": _kill_leaders,
    "restarts": _restart_in_turn,
}


@asynccontextmanager
async def under_faults(
    local: MachineCluster, name: str, history: Path, record: FaultRecord, say: Callable[[str], None]
) -> AsyncIterator[None]:
    """Inject the faults of this name during a ``with`` block, and fill in ``record``."""
    async with TestCluster.open(local, say=say, target=Target(())) as cluster:
        endpoints, prefix = local.spec.endpoints, f"{cluster.key_root.decode()}/chaos/e2e/"
        header = Header(name, prefix, datetime.now(UTC).isoformat(), endpoints, local.machines.store)
        with Recorder(history, header, cluster.clock) as recorder:
            async with Load(
                endpoints, ("", 0), prefix=prefix, recorder=recorder, rates=_RATES, clock=cluster.clock,
                rand=cluster.rand, credentials=local.credentials(), parts=("kv", "watch"),
            ) as keys:  # fmt: skip
                lookout = ReplicaObserver(cluster.replicas, cluster.clock, lambda *_: None)
                trial = Trial(cluster, lookout, name, 1, cluster.rand, wanted=0, by=name, recorder=recorder)
                injecting = asyncio.ensure_future(FAULTS[name](trial, record.hits))
                try:
                    yield
                finally:
                    injecting.cancel()
                    await asyncio.wait([injecting])
                await keys.finish()
            recorder.mark("run", 1, "run-ended")
    errors = [] if injecting.cancelled() else [repr(injecting.exception())]
    record.findings = [judge("the faults went on until the end", record.hits.total(), errors)]
    record.findings += judge_history(load(history)).findings
