"""Actions that are not faults: undoing faults in the middle of a method, saving a snapshot, restoring it, and random
faults. The module also has the catalogue of everything that an experiment may name."""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from chaos.cluster.cluster import TestCluster, run_in_thread
from chaos.cluster.local import require_local
from chaos.cluster.selectors import TargetError
from chaos.cluster.undo import JSON, DeviationError, FaultError, ImpossibleError
from chaos.experiment.file import RANDOM_FAULTS, Catalogue, parse_schedule
from chaos.experiment.schedule import FaultChoice, FaultSchedule, ScheduledFault, draw
from chaos.faults import REGISTRY
from chaos.faults import missing as missing_here
from chaos.faults.state import restore
from chaos.parameters import Number, Parameter, Word
from chaos.run.alert_probes import prometheus_restart
from chaos.run.autoscaling import request_rate
from chaos.run.overload import delete_noisy_account
from chaos.run.probes import PROBES, store_leader
from chaos.run.steady_state import SteadyState
from chaos.run.trial import BlastRadiusError, Trial, fault_arguments
from chaos.workload.demand import RATE_MAX
from controlplane.base.rand import SeededRand
from controlplane.client import EtcdClient
from controlplane.pb.etcd import kv_pb2, rpc_pb2
from controlplane.qd.cli_common.common import CliSettings
from controlplane.qd.local_cluster.etcd_restore import save_store, snapshot_revision
from controlplane.qd.local_cluster.snapshot_file import RESTORES_KEY, contents, verify
from controlplane.qd.procedures.save_snapshot import save_snapshot

__all__ = [
    "ACTIONS",
    "catalogue",
    "play_schedule",
    "possible_choices",
    "trial_rand",
]

_FIRST_WRITE_TIMEOUT_S: Final = 30.0
_CAUGHT_UP_TIMEOUT_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class Action:
    """An action that experiments can call. ``params`` declares each argument. ``do`` is called with a trial and these
    arguments."""

    doc: str
    do: Callable[..., Awaitable[JSON]]
    params: Mapping[str, Parameter]


async def _heal(trial: Trial, fault: str = "") -> JSON:
    """Undo the faults that this trial has injected: all of them, or only those of one kind."""
    if not fault:
        await trial.undo_all()
        return True
    for active in reversed([s for s in trial.active if s.entry.injection.fault == fault]):
        await trial.undo(active)
    return True


async def _recover(trial: Trial, fault: str = "") -> JSON:
    """Undo faults and wait for the steady state, so that the next fault meets a whole cluster."""
    await _heal(trial, fault)
    await SteadyState(trial.cluster, trial.wanted).prepare()
    return True


async def _store_leader_kill(trial: Trial) -> JSON:
    leader, term = await store_leader(trial)
    if leader is None:
        raise FaultError("no etcd member is the leader")
    trial.observed |= {"leader_before": leader, "term_before": term}
    await trial.inject("kill", {"target": leader})
    return leader


async def _snapshot_save(trial: Trial) -> JSON:
    """Save and verify a snapshot, from which a lost control plane can be restored later. The fault finds its path in
    the test cluster."""
    cluster = trial.cluster
    driver = cluster.driver
    folder = trial.recorder.path.parent if trial.recorder is not None else driver.root / "snapshots"
    path = folder / f"{trial.experiment}-{trial.n}{'.db' if driver.spec.store else '.qdsnap'}"
    began = trial.mark("snapshot", path=str(path))
    began_s = trial.now_s()
    revision, size = await _save(cluster, path)
    took_s = trial.now_s() - began_s
    cluster.say(f"snapshot of revision {revision}, {size} bytes, in {took_s:.2f} s")
    if driver.spec.store:
        # The contents are read from the members before these are lost, because only etcd's own tools can read its
        # snapshot file.
        saved_hash = expected = digest(_lasting(await read_everything(cluster.kv, revision)))
    else:
        _, saved = await asyncio.to_thread(verify, path)
        saved_hash, expected = saved.state_hash, await digest_of_snapshot(path)
    cluster.snapshot = path
    cluster.snapshot_revision = revision
    trial.observed |= {
        "snapshot_s": took_s, "snapshot_bytes": size, "snapshot_revision": revision,
        "snapshot_began_ns": began.at_ns if began is not None else 0,
    }  # fmt: skip
    trial.saved = {"snapshot_hash": saved_hash, "snapshot_digest": expected}
    return {"path": str(path), "revision": revision}


async def _restore(trial: Trial) -> JSON:
    """Restore the lost control plane, wait for a write, and compare the served data with the snapshot."""
    cluster, load = trial.cluster, trial.load
    if cluster.snapshot is None:
        raise FaultError("there is no snapshot to restore: first use the action snapshot_save")
    newest = load.board.revision if load is not None else 0
    restored = await restore(cluster, cluster.snapshot)
    trial.mark(
        "restored", snapshot_revision=restored.snapshot_revision, revision=restored.revision,
        snapshot_began_ns=trial.observed.get("snapshot_began_ns", 0),
    )  # fmt: skip
    for active in [s for s in trial.active if s.entry.injection.fault == "lose-control-plane"]:
        cluster.undo.remove(active.entry)
        trial.active.remove(active)
        trial.mark("healed", id=active.entry.id, fault="lose-control-plane", proof={})
    if load is not None:
        await trial.until(
            lambda: load.board.revision > restored.revision, _FIRST_WRITE_TIMEOUT_S, "a write after the restore"
        )
        trial.observed["first_write_s"] = trial.now_s() - trial.last_fault_s
        cluster.say(f"serving again after {trial.observed['first_write_s']:.2f} s, at revision {load.board.revision}")
    kept = await cluster.patiently(lambda: read_everything(cluster.kv, restored.revision))
    served = digest(_lasting(kept) if cluster.driver.spec.store else kept)
    if not await cluster.pods.caught_up(restored.revision, _CAUGHT_UP_TIMEOUT_S):
        raise DeviationError("the pods could not be listed after the restore")
    trial.observed |= {
        **trial.saved, "keys": restored.keys, "snapshot_revision": restored.snapshot_revision,
        "restored_hash": served if cluster.driver.spec.store else restored.state_hash, "served_digest": served,
        "restored_revision": restored.revision, "revision_before_loss": newest,
    }  # fmt: skip
    return {"revision": restored.revision}


async def _save(cluster: TestCluster, path: Path) -> tuple[int, int]:
    """Save a snapshot; return its revision and its size in bytes."""
    driver = cluster.driver
    if not driver.spec.store:
        return await save_snapshot(CliSettings(tuple(driver.spec.endpoints), driver.root), path)
    await run_in_thread(save_store, require_local(driver), path)
    return await run_in_thread(snapshot_revision, path), path.stat().st_size


async def _random_faults(trial: Trial, **arguments: JSON) -> JSON:
    """Play random faults under Chaos Toolkit. Our own runner instead plays the schedule with the seed of its run."""
    schedule = parse_schedule(arguments, catalogue())
    seed = int(os.environ.get("QD_CHAOS_SEED") or trial.rand.randint(1, 2**31))
    begun: list[asyncio.Task[bool]] = []
    try:
        injected = await play_schedule(trial, schedule, seed, begun)
    finally:
        for task in begun:
            task.cancel()
        await asyncio.gather(*begun, return_exceptions=True)  # the first error was already raised
    if not injected:
        raise DeviationError(f"no random fault was injected (QD_CHAOS_SEED={seed})")
    return {"seed": seed, "struck": injected, "left_out": list(trial.observed.get("left_out", ()))}


def _lasting(kvs: Sequence[kv_pb2.KeyValue]) -> list[kv_pb2.KeyValue]:
    """Leave out keys that are attached to a lease. A lease belongs to a process, and after a restore other processes
    run."""
    return [kv for kv in kvs if not kv.lease]


_ONLY: Final = {"fault": Word("only faults with this name", REGISTRY, default="")}
ACTIONS: Final[Mapping[str, Action]] = {
    "heal": Action("undo what this trial has injected", _heal, _ONLY),
    "recover": Action("heal, and wait for the steady state", _recover, _ONLY),
    "store_leader_kill": Action(
        "kill -9 of the leader of the etcd cluster that holds the state", _store_leader_kill, {}
    ),
    "snapshot_save": Action("save a snapshot and verify it", _snapshot_save, {}),
    RANDOM_FAULTS: Action(
        "inject random faults, chosen by a seed, one after the other and in parallel",
        _random_faults,
        {
            "duration_s": Parameter("time in which new faults start, in seconds"),
            "every_s": Parameter("seconds between faults, or [shortest, longest]"),
            "at_most": Parameter("maximum number of active faults"),
            "faults": Parameter("a list of {fault, target, mode, value, params, for_s, weight, optional}"),
        },
    ),
    "delete_noisy_account": Action("delete the service account of a flood during the flood", delete_noisy_account, {}),
    "request_rate": Action(
        "send requests to the application of autoscaled_app; needs the workload `demand`",
        request_rate,
        {"per_s": Number(f"requests per second, at most {RATE_MAX:g}; 0 ends them", 0, RATE_MAX)},
    ),
    "prometheus_restart": Action("with --prometheus, restart it without data and targets", prometheus_restart, {}),
    "restore": Action("restore the lost control plane from the saved snapshot", _restore, {}),
}


def catalogue() -> Catalogue:
    """Return everything that an experiment may name."""
    return Catalogue(
        actions=fault_arguments() | {name: action.params for name, action in ACTIONS.items()},
        probes={name: probe.params for name, probe in PROBES.items()},
        faults={name: fault.target for name, fault in REGISTRY.items()},
        answers={name: probe.answer for name, probe in PROBES.items()},
    )


# -- random faults -----------------------------------------------------------------------------------------------------
# Our runner and Chaos Toolkit play random faults with the same code. A fault is skipped, and the run reports it, if it
# cannot be injected on this cluster, would cost the quorum, or has no target at that moment.


def trial_rand(seed: int, name: str, n: int) -> SeededRand:
    """Return the random source for the choices of one trial."""
    return SeededRand(f"{seed}/{name}/{n}")


def possible_choices(impossible: Sequence[str], choices: Sequence[FaultChoice]) -> tuple[list[FaultChoice], list[str]]:
    """Return the choices whose fault is possible here, and the names of the optional faults that are not.

    Raises:
        ImpossibleError: a fault that is not optional is impossible here.
    """
    left_out = [choice.fault for choice in choices if choice.fault in impossible and choice.optional]
    for choice in choices:
        if choice.fault in impossible and not choice.optional:
            raise ImpossibleError(f"{choice.fault}, of the schedule, is not possible here")
    return [choice for choice in choices if choice.fault not in impossible], left_out


async def play_schedule(trial: Trial, schedule: FaultSchedule, seed: int, begun: list[asyncio.Task[bool]]) -> int:
    """Play the whole schedule until the last fault is undone. Return how many faults were injected.

    Args:
        begun: receives a task for each fault, so that the caller can cancel these tasks if this function is cancelled
            or fails.

    Raises:
        ImpossibleError: no fault of the schedule is possible here, or one that is not optional is impossible.
        LoadError: the load ended.
        QuarterdeckError: a fault could not be injected or undone.
    """
    missing = [name for name, fault in REGISTRY.items() if missing_here(trial.cluster, fault) is not None]
    choices, left_out = possible_choices(missing, schedule.faults)
    if left_out:
        trial.cluster.say(f"skipped, because they are not possible here: {', '.join(left_out)}")
        trial.observed["left_out"] = left_out
    if not choices:
        raise ImpossibleError("no fault of the schedule is possible here")
    clock = trial.cluster.clock
    began_s = trial.now_s()
    for drawn in draw(schedule, choices, trial_rand(seed, f"{trial.experiment}/schedule", trial.n)):
        await clock.sleep(max(0.0, began_s + drawn.at_s - trial.now_s()))
        if trial.load is not None:
            trial.load.check()
        begun.append(asyncio.create_task(_play(trial, drawn, seed)))
    await clock.sleep(max(0.0, began_s + schedule.duration_s - trial.now_s()))
    return sum(await asyncio.gather(*begun))


async def _play(trial: Trial, drawn: ScheduledFault, seed: int) -> bool:
    """Inject one fault and undo it after its duration. Return False if it was skipped, because it would cost the quorum
    or has no target now."""
    choice = drawn.choice
    rand = trial_rand(seed, f"{trial.experiment}/schedule/{drawn.number}", trial.n)
    try:
        active = await trial.inject(choice.fault, drawn.arguments, rand, is_random=True)
    except (BlastRadiusError, TargetError) as error:
        trial.cluster.say(f"skipped: {choice.fault}: {error}")
        trial.observed["faults_left_out"] = int(trial.observed.get("faults_left_out", 0)) + 1
        return False
    await trial.cluster.clock.sleep(drawn.for_s)
    await trial.undo(active)
    return True


# -- contents of a store -----------------------------------------------------------------------------------------------
# The contents are reduced to one digest, to compare what was saved with what is served.


_PAGE: Final = 2_000


def digest(kvs: Iterable[kv_pb2.KeyValue]) -> str:
    """Return the SHA-256 digest of keys, values, revisions, versions and leases, in the given order. The count of
    restores is left out, because each restore changes it."""
    hasher = hashlib.sha256()
    for kv in (one for one in kvs if one.key != RESTORES_KEY):
        hasher.update(kv.SerializeToString(deterministic=True))
        hasher.update(b"\0" * 8)
    return hasher.hexdigest()


async def digest_of_snapshot(path: Path) -> str:
    """Return the digest of all keys in a snapshot file."""
    return await asyncio.to_thread(lambda: digest(contents(path)))


async def read_everything(client: EtcdClient, revision: int) -> list[kv_pb2.KeyValue]:
    """Read all keys of the store at one revision, in key order. Raises ApiError."""
    key = b"\0"
    kvs: list[kv_pb2.KeyValue] = []
    while True:
        page = await client.range(rpc_pb2.RangeRequest(key=key, range_end=b"\0", revision=revision, limit=_PAGE))
        kvs += page.kvs
        if not page.more:
            return kvs
        key = page.kvs[-1].key + b"\0"
