"""Breaks a cluster, and runs the commands that ``qd status``, errors and the machines' services advise."""

from __future__ import annotations

import re
import shlex
import shutil
import signal
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from subprocess import CompletedProcess
from typing import Final

from chaos.cluster.cluster import run_in_thread
from chaos.cluster.undo import FaultError
from chaos.experiment.generated import DrawnStep
from chaos.owner.advice import DISARM, JOIN, LARGER_QUOTA, Advice, read_advice
from chaos.owner.breakable import QUOTA_BYTES, BreakableCluster
from chaos.owner.repair_rules import RepairRecord
from chaos.owner.steps import Breakage
from chaos.owner.witness import Witness
from chaos.tracebacks import LogWatch, summary, unexpected_errors
from controlplane.qd.local_cluster import etcdctl
from controlplane.qd.machine.settings import pki_of

__all__ = ["RepairPlayer"]

#: How often the owner follows the same advice after one breakage.
_TRIES: Final = 3
#: The owner waits this long before following the same advice again, and gives up after this long without any.
_AGAIN_S, _GIVE_UP_S = 15.0, 60.0
#: Agents act on a repaired cluster with a delay, so the cluster must stay healthy for this time.
_SETTLE_S: Final = 3.0
_LOOK_S, _REPAIR_S = 1.0, 600.0
_RECOVER: Final = "recover --data-dir DIR"
_REBUILDS: Final = re.compile(r"recover|snapshot restore|server --restore")
_NAME: Final = re.compile(r"\b(?:m|r|node-)\d\b")


class RepairPlayer:
    """Plays one history on a running cluster. ``followed`` counts the advised commands."""

    def __init__(self, cluster: BreakableCluster) -> None:
        self._cluster, self._site, self._witness = cluster, cluster.site, Witness(cluster)
        self._record, self.followed = RepairRecord(), Counter[str]()
        self._last = "the set-up"
        #: The owner knows which replicas have lost or damaged data, and which machines were reinstalled.
        self._lost, self._reinstalled = set[str](), set[str]()
        #: The replica from which a restore or a recovery has rebuilt the cluster since the last breakage.
        self._rebuilt_on = ""
        self._quota_bytes = QUOTA_BYTES

    async def play(self, steps: Sequence[DrawnStep]) -> RepairRecord:
        """Repair each breakage before the next one. End at the first that does harm."""
        record, logs = self._record, LogWatch(self._cluster.log_paths)
        try:
            await self._repair()
            record.cluster_uid = record.observations[-1].cluster_uid
            for step in steps:
                if record.has_harm():
                    break
                await self._break(step)
                await self._repair()
        except FaultError as error:
            record.defects.append(str(error))
        record.logged_errors += [f"{path.name}: {summary(error)}" for path, error in logs.errors()]
        return record

    # -- breakages ---------------------------------------------------------------------------------------------------

    async def _break(self, step: DrawnStep) -> None:
        cluster, site, names = self._cluster, self._site, step.arguments["of"].split(",")
        await self._wait_until_archived()
        for name in cluster.machines:
            site.read_journal(name)  # earlier advice is outdated
        self._last = f"the breakage '{step}'"
        site.note(self._last)
        match step.action:
            case Breakage.ERASE | Breakage.DAMAGE:
                self._lost = set(names)
                with cluster.replicas_killed(names):
                    for name in names:
                        (cluster.erase_data if step.action == Breakage.ERASE else cluster.damage_log)(name)
            case Breakage.KILL | Breakage.FREEZE:
                for name in names:
                    folder = cluster.replica_dir(name) if name in cluster.replicas else cluster.node_dir(name)
                    cluster.signal(folder, signal.SIGKILL if step.action == Breakage.KILL else signal.SIGSTOP)
            case Breakage.STOP:
                for name in names:
                    await cluster.stop(name)
            case Breakage.REINSTALL:
                self._lost = set(names)
                self._reinstalled = set(names)
                self._witness.erased |= set(names)
                for name in names:
                    await site.reinstall(name)
            case Breakage.FILL:
                await self._witness.fill_store()
        if agent := step.arguments.get("agent"):
            cluster.signal(cluster.node_dir(agent), signal.SIGKILL)
        self._witness.note_serving_pods()

    async def _wait_until_archived(self) -> None:
        """Wait until the archive has every acknowledged write. No breakage then excuses the loss of one."""
        async for _ in self._site.attempts(_LOOK_S):
            if (await self._site.status(self._desk))["archive_lag_seconds"] == 0:
                return
        raise FaultError("the archive does not catch up")

    # -- repairs -----------------------------------------------------------------------------------------------------

    async def _repair(self) -> None:
        """Follow advice until the cluster is healthy, or until no advice has been left for a long time."""
        site, record, clock = self._site, self._record, self._site.clock
        tries, due_s, printed = Counter[Advice](), dict[Advice, float](), list[Advice]()
        acted_s = unhealthy_s = clock.monotonic()
        async for _ in site.attempts(_LOOK_S, _REPAIR_S):
            advice, defects = await self._look()
            now_s = clock.monotonic()
            if not defects:
                if now_s >= unhealthy_s + _SETTLE_S or not record.cluster_uid:
                    break
                continue
            unhealthy_s = now_s
            printed += [
                one for name in self._cluster.machines for one in self._advice_in(site.read_journal(name), name)
            ]
            wanted = [one for one in [*printed, *advice] if tries[one] < _TRIES and now_s >= due_s.get(one, 0.0)]
            if chosen := next(filter(self._is_possible, sorted(wanted, key=lambda one: one.deletes)), None):
                # The rest of a message still applies when qd status no longer shows it.
                rest = [one for one in wanted if one.message == chosen.message]
                answer, has_failed = await self._follow(chosen)
                printed = [one for one in dict.fromkeys([*answer, *rest, *printed]) if one != chosen]
                if has_failed and chosen.line.startswith(JOIN):  # the cluster may admit the machine later
                    printed.append(chosen)
                tries[chosen] += 1
                acted_s = clock.monotonic()
                due_s[chosen] = acted_s + _AGAIN_S
            elif now_s > acted_s + (_SETTLE_S if record.has_harm() else _GIVE_UP_S):
                break
        record.defects += defects
        if not defects:
            record.lost_protections += [
                f"after {self._last}, {one}" async for one in self._witness.missing_protections()
            ]
            self._lost.clear()
            self._reinstalled.clear()
            self._rebuilt_on = ""

    async def _look(self) -> tuple[list[Advice], list[str]]:
        """Record an observation. Return the advice of ``qd status``, and why the cluster is not healthy."""
        done = await self._ask(self._desk, "status", "--check")
        problems = [line.removeprefix("! ") for line in done.stdout.splitlines() if line.startswith("! ")]
        problems += done.stderr.splitlines() if done.returncode else []
        self._record.observations.append(await self._witness.observe(self._last, check_passes=done.returncode == 0))
        # The check should fail as long as a volume is missing.
        defects = [*self._witness.defects, *([] if self._witness.erased & self._cluster.claims.keys() else problems)]
        self._site.note(
            "\n".join([f"qd status --check exits with {done.returncode}", *self._witness.defects, *problems])
        )
        return [
            one for text in problems for one in self._advice_in(text, [*_NAME.findall(text), self._desk][0])
        ], defects

    def _advice_in(self, text: str, about: str) -> list[Advice]:
        facts = {
            "data": about in self._lost, "disk": about in self._lost, "machine": about in self._reinstalled,
            "majority": len(self._lost) > 1, "all": len(self._lost) == len(self._cluster.replicas),
        }  # fmt: skip
        return read_advice(text, self._cluster.machine_of(about), {word for word, is_lost in facts.items() if is_lost})

    @property
    def _desk(self) -> str:
        """The machine on which the owner works: one whose replica has its data, if there is one."""
        return self._cluster.machine_of(self._survivor)

    @property
    def _survivor(self) -> str:
        return min(self._cluster.replicas, key=lambda name: name in self._lost)

    def _is_possible(self, advice: Advice) -> bool:
        """Nobody rebuilds a cluster twice, joins a cluster that does not answer, or starts a machine that runs or is
        new. A local cluster has no machines."""
        site = self._site
        if _REBUILDS.match(advice.line):
            return not self._rebuilt_on and (advice.line != _RECOVER or self._survivor not in self._lost)
        if advice.line.startswith(("server", "join")) and advice.on and advice.on not in self._cluster.machines:
            return False
        if advice.line.startswith(JOIN):
            is_wanted = advice.on in self._lost or not site.machines.is_running(advice.on)
            return is_wanted and bool(self._record.observations[-1].cluster_uid)
        return advice.line != "server" or (site.has_data(advice.on) and not site.machines.is_running(advice.on))

    async def _follow(self, advice: Advice) -> tuple[list[Advice], bool]:
        """Do what the advice says. Return the advice in the answer, and whether the command has failed."""
        cluster, site, on, line = self._cluster, self._site, advice.on or self._desk, advice.line
        self.followed[f"advice to run {' '.join(line.split()[: 1 if line.startswith(('join', 'rm')) else 2])}"] += 1
        if line.startswith("rm "):
            self._remove(on, Path(line.removeprefix("rm ")))
            return [], False
        if line == DISARM:
            flags = etcdctl.flags(cluster.endpoint(self._survivor), tls=pki_of(site.disk(on)).admin)
            done = await run_in_thread(site.machines.ask, on, "etcdctl", *flags, *line.split()[1:])
            self._did(f"`{line}`", done)
        elif line == LARGER_QUOTA:
            self._quota_bytes *= 2
            for name in cluster.replicas:
                done = await self._type(name, line.replace("BYTES", str(self._quota_bytes)))
        elif line == _RECOVER:  # the advice says to stop the survivors first
            await cluster.stop(self._survivor)
            done = await self._type(on, line.replace("DIR", str(cluster.replica_dir(self._survivor))))
        elif line.startswith(JOIN):
            done = await self._type(self._desk, f"token create --{'replica' if on in cluster.replicas else 'node'}")
            if token := re.search(r"--token (\S+)", done.stdout):
                address = site.machines.hosts.address(self._desk)
                done = await self._type(on, line.replace("ADDRESS", address).replace("TOKEN", token[1]))
                if done.returncode == 0 and "unchanged" not in done.stderr:
                    self._lost.discard(on)
        else:
            done = await self._type(on, line)
        if done.returncode == 0 and _REBUILDS.match(line):
            self._rebuilt_on = on if cluster.machines else self._survivor
            self._lost.discard(self._rebuilt_on)
        if done.returncode == 0 and line == _RECOVER and cluster.machines:  # "Start it. Then add the others again"
            return [Advice(on, "server"), *(Advice(name, f"{JOIN} --rejoin") for name in sorted(self._lost))], False
        return self._advice_in(done.stdout + done.stderr, on), done.returncode != 0

    async def _type(self, on: str, line: str) -> CompletedProcess[str]:
        """Run a command of ``qd``, and answer its question with yes."""
        words = shlex.split(line)
        if words[0] in ("server", "join"):
            words += self._site.set_up_options(words, on, on)
        elif "--yes" in (await self._ask(on, *words, "--help")).stdout:
            words.append("--yes")
        done = await self._ask(on, *words)
        self._did(f"`qd {line}` on {on}", done)
        if done.returncode == 0 and "--install" in words:
            self._site.boot(on)
        return done

    async def _ask(self, on: str, *words: str) -> CompletedProcess[str]:
        done = await run_in_thread(self._site.machines.ask, on, *self._site.machines.command(on), *words)
        self._record.logged_errors += [f"`qd {words[0]}`: {summary(one)}" for one in unexpected_errors(done.stderr)]
        return done

    def _did(self, what: str, done: CompletedProcess[str]) -> None:
        self._last = what
        self._site.note(f"{what} exits with {done.returncode}\n{done.stdout}{done.stderr}")

    def _remove(self, on: str, path: Path) -> None:
        """Delete a file or a folder on the disk of a test machine, and nothing else."""
        if self._site.disk(on) in path.resolve().parents and path.exists():
            self._last = f"`rm -r {path}`"
            self._site.note(self._last)
            (shutil.rmtree if path.is_dir() else Path.unlink)(path)
