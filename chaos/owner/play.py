"""Plays one history of an owner: the drawn steps, and then the product's advice until the cluster is whole."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import psutil

from chaos.cluster.machines import PATIENCE_S
from chaos.cluster.undo import FaultError
from chaos.experiment.generated import DrawnStep
from chaos.owner.advice import JOIN, Advice, read_advice
from chaos.owner.credentials import Credentials
from chaos.owner.rules import OwnerRecord, TypedCommand
from chaos.owner.site import Site
from chaos.owner.steps import CLAIMS, MACHINES, MISHAPS, REPLICAS, SET_UP, SPARE
from controlplane.base.event_loop.cancellation import TaskGroup

__all__ = ["Owner"]

#: What the owner adds to a command, so that it neither asks nor waits for minutes.
_OPTIONS: Final = {
    "certs rotate": "--pod-wait 1 --timeout 20",
    "snapshot restore": "--yes",
    "store move etcd": "--overwrite",
    "upgrade": f"--timeout {PATIENCE_S:g}",
}
#: How often the owner follows the same advice, and how many errors in a row.
_TRIES, _DEPTH = 3, 2
_LOOK_S, _COMMAND_S, _REPAIR_S, _SPREAD_S = 5.0, 300.0, 900.0, 60.0
#: The owner gives the cluster this time to heal by itself before advice is followed again.
_AGAIN_S: Final = 25.0


@dataclass(slots=True)
class _Slip:
    """The moment at which a command is killed, or at which the next step begins."""

    kills: bool
    lines: int
    after_s: float
    is_due: asyncio.Event = field(default_factory=asyncio.Event)

    def has_begun(self, pid: int, output: str) -> bool:
        """A silent command has loaded its code and begun its work when it has a second thread."""
        return output.count("\n") >= self.lines and (bool(output) or psutil.Process(pid).num_threads() > 1)

    def release(self, *_: object) -> None:
        self.is_due.set()


class Owner:
    """Plays one history on a whole cluster."""

    def __init__(self, site: Site, seed: int, steps: Sequence[DrawnStep]) -> None:
        self._site, self._steps = site, steps
        self._victim: str = steps[0].arguments["victim"]
        self._record = OwnerRecord(victim=self._victim)
        self._desk = next(name for name in REPLICAS if name != self._victim)
        self._credentials = Credentials(site, self._desk, f"user-{seed}", self._victim)
        self._folder = site.machines.folder / f"seed-{seed}"
        self._mishap = ""
        self._active: list[TypedCommand] = []

    async def play(self) -> OwnerRecord:
        """Play the history, and return its record."""
        site, record = self._site, self._record
        self._folder.mkdir()
        for name in MACHINES:
            site.read_journal(name)  # earlier advice is outdated
        try:
            await self._credentials.issue(_role(self._victim), str(self._folder / "000.qdsnap"))
            revocations = site.revocations(self._desk)
            await self._take_steps()
            record.before_repair = len(record.commands)
            if self._mishap:
                site.note(f"{self._victim} is no longer {self._mishap}")
                await site.end(self._mishap, self._victim)
                self._mishap = ""
            await site.clock.sleep(_LOOK_S)
            record.revoked = {name for name, _ in site.revocations(self._desk) - revocations}
            await self._watch_removed()
            await self._repair()
            await self._try_credentials()
        except* FaultError as errors:
            record.defects += map(str, errors.exceptions)
        record.rows = sum(map(len, site.acknowledged.values()))
        record.lost_rows = {claim: await site.lost_rows(name) for name, claim in CLAIMS.items()}
        record.logged_errors = site.new_errors()
        return record

    # -- the drawn steps ---------------------------------------------------------------------------------------------

    async def _take_steps(self) -> None:
        async with TaskGroup() as overlapped:
            for step in self._steps:
                if step.action in MISHAPS:
                    self._site.note(f"{self._victim} is {step.action}")
                    self._mishap = step.action
                    await self._site.begin(step.action, self._victim)
                    continue
                on, line = step.arguments["on"], step.action.replace("VICTIM", self._victim)
                on = SPARE if on == self._victim and self._mishap.startswith("cloned") else on
                if line == "upgrade":
                    self._site.install_other_build()
                elif "OTHER-STORE" in line:
                    await self._site.status(self._desk)
                    line = line.replace("OTHER-STORE", "embedded" if self._site.store == "etcd" else self._site.etcd)
                match step.arguments.get("slip"):
                    case "kill" | "overlap" as kind:
                        slip = _Slip(kind == "kill", step.arguments["lines"], step.arguments["after_s"])
                        task = overlapped.create_task(self._do(on, line, slip))
                        task.add_done_callback(slip.release)
                        await (task if slip.kills else slip.is_due.wait())
                    case "repeat":
                        await self._do(on, line)
                        await self._do(on, line)
                    case _:
                        await self._follow(Advice(on, line), depth=1)

    async def _do(self, on: str, line: str, slip: _Slip | None = None) -> TypedCommand:
        """Type a command, after the one that it needs. Do not uninstall a machine whose question names its claim."""
        token = ""
        if line.startswith("uninstall"):
            question = await self._type(on, "uninstall --dry-run")
            if question.code != 0 or self._is_warned(on, question.output):
                return question
            line += " --yes"
        elif "TOKEN" in line.split():
            made = await self._type(self._desk, f"token create {_role(self._name_of(on))}")
            if (found := re.search(r"--token (\S+)", made.output)) is None:
                return made
            token = found[1]
        elif line.startswith("snapshot restore"):
            return await self._restore(on, line, slip)
        return await self._type(on, line, slip, token)

    async def _restore(self, on: str, line: str, slip: _Slip | None) -> TypedCommand:
        """Type a restore, and see at once what it has brought back."""
        credentials, ended = self._credentials, set(self._record.ended_credentials(at_end=False))
        was_deleted = not self._active and await credentials.has_binding() is False
        if (done := await self._type(on, line, slip)).code == 0:
            done.revived_binding = was_deleted and not done.overlaps and bool(await credentials.has_binding())
            done.revived = ended & await credentials.accepted(self._desk) if ended else set()
        return done

    def _is_warned(self, on: str, text: str) -> bool:
        """Record the text before the deletion of a machine's data. Return whether it names the claim there."""
        if on not in CLAIMS or not self._site.row_files(on):
            return False
        self._record.warnings.append((CLAIMS[on], text))
        return CLAIMS[on] in text

    def _name_of(self, on: str) -> str:
        return self._victim if on == SPARE else on

    def _words(self, on: str, line: str, token: str) -> list[str]:
        site, name, snapshots = self._site, self._name_of(on), sorted(self._folder.glob("*.qdsnap"))
        values = {
            "ADDRESS": site.machines.hosts.address(self._desk), "TOKEN": token, "USER": self._credentials.user,
            "OLD-TOKEN": self._credentials.join_token, "FIRST-FILE": snapshots[0], "LAST-FILE": snapshots[-1],
            "NEW-FILE": self._folder / f"{len(snapshots):03}.qdsnap",
        }  # fmt: skip
        words = site.lines[name] if line == SET_UP else [str(values.get(word, word)) for word in line.split()]
        if words[0] in ("server", "join"):
            return [*words, *site.set_up_options(words, on, name)]
        return [*words, *(word for start, more in _OPTIONS.items() if line.startswith(start) for word in more.split())]

    async def _type(self, on: str, line: str, slip: _Slip | None = None, token: str = "") -> TypedCommand:
        """Run and record one command."""
        site, commands, words = self._site, self._record.commands, self._words(on, line, token)
        typed = TypedCommand(on, line, mishap=self._mishap if on in (self._victim, SPARE) else "")
        is_alone, typed.inside = not self._active, next((one for one in self._active if one.output), None)
        authorities, pods, output = site.authorities(on), site.pods(on), self._folder / f"{len(commands)}.out"
        commands.append(typed)
        begun = len(commands)
        self._active.append(typed)
        site.note(f"{on}# qd {line}")
        process, due_s = site.machines.spawn(on, [*site.machines.command(on), *words], output), float("inf")
        try:
            async for _ in site.attempts(0.05, _COMMAND_S):
                typed.code, typed.output = process.poll(), output.read_text(errors="replace")
                if typed.inside is not None and typed.has_worked and not typed.outer_lines:
                    typed.outer_lines = typed.inside.output.count("\n")
                if typed.code is not None:
                    break
                if slip is not None and slip.has_begun(process.pid, typed.output):
                    due_s = min(due_s, site.clock.monotonic() + slip.after_s)
                    if site.clock.monotonic() >= due_s:
                        (process.kill if slip.kills else slip.release)()
        finally:
            process.kill()
            process.wait()
        self._active = [one for one in self._active if one is not typed]
        site.note(f"{typed} exits with {typed.code}\n{typed.output}")
        typed.overlaps, typed.absent = len(commands) - begun, self._victim if self._mishap else ""
        is_alone &= not typed.overlaps and on != typed.absent
        typed.changed_ca = is_alone and site.authorities(on) != authorities
        typed.ended_pods = is_alone and not pods <= site.pods(on)
        if typed.code == 0 and "--install" in words:
            site.boot(on)
        return typed

    # -- the advice --------------------------------------------------------------------------------------------------

    async def _follow(self, advice: Advice, depth: int = _DEPTH) -> None:
        """Type a command. If it fails, follow the first advice in its error, and type the command again."""
        on = advice.on or self._desk
        if advice.line.startswith("rm "):
            self._remove(on, Path(advice.line.removeprefix("rm ")), advice.message)
        elif (done := await self._do(on, advice.line)).code != 0 and depth:
            for further in read_advice(done.output.rpartition("error: ")[2], on):
                if not advice.line.startswith(further.line) and self._is_possible(further):
                    await self._follow(further, depth - 1)
                    await self._do(on, advice.line)
                    return

    def _is_possible(self, advice: Advice) -> bool:
        """Nobody types on a machine that is off, or starts one that runs or has no data."""
        if advice.on == self._victim and self._mishap in ("off", "cloned and off"):
            return False
        return advice.line != "server" or (
            self._site.has_data(advice.on) and not self._site.machines.is_running(advice.on)
        )

    def _remove(self, on: str, path: Path, message: str) -> None:
        """Delete a file on the disk of a test machine, and nothing else. Advice to delete rows is only recorded."""
        self._site.note(f"{on}# rm {path}")
        if any(rows.is_relative_to(path) for rows in self._site.row_files(on)):
            self._is_warned(on, message)
        elif path.resolve().is_relative_to(self._site.disk(on)) and path.is_file():
            path.unlink()
            self._site.boot(on)

    async def _repair(self) -> None:
        """Follow advice until the cluster is whole, or until no advice has been left for a long time."""
        site, record, clock = self._site, self._record, self._site.clock
        tries, logged, before = Counter[Advice](), dict[str, list[Advice]](), list[Advice]()
        due_s, acted_s = dict[Advice, float](), clock.monotonic()
        async for _ in site.attempts(_LOOK_S, _REPAIR_S):
            status = await site.status(self._desk)
            if (defects := await site.defects(status)) != record.defects:
                site.note("\n".join(["the cluster is not whole:" if defects else "the cluster is whole", *defects]))
            record.defects = defects
            for name in MACHINES:
                logged[name] = read_advice(site.read_journal(name), name) or logged.get(name, [])
            if not defects or clock.monotonic() > acted_s + PATIENCE_S:
                return
            # Only the owner knows that an uninstalled machine is wanted again.
            absent = [name for name in MACHINES if not site.is_installed(name)]
            advice = [Advice(name, "server" if site.has_data(name) else JOIN) for name in absent]
            advice += [one for name in MACHINES if name in " ".join(defects) for one in logged[name]]
            for problem in status["problems"]:
                advice += read_advice(problem, [*re.findall(r"\bm[1-4]\b", problem), self._desk][0])
            for one in sorted(filter(self._is_possible, advice), key=lambda one: one.deletes):
                if one in before and tries[one] < _TRIES and clock.monotonic() >= due_s.get(one, 0.0):
                    await self._follow(one)
                    if record.commands[-1].code == 0 and one.line.startswith(("join", "server")):
                        logged.pop(one.on, None)
                    tries[one] += 1
                    acted_s, due_s[one], advice = clock.monotonic(), clock.monotonic() + _AGAIN_S * tries[one], []
                    break
            before = advice

    # -- observations ------------------------------------------------------------------------------------------------

    async def _watch_removed(self) -> None:
        if self._record.must_stop(self._victim):
            async for _ in self._site.attempts():
                if not self._site.pods(self._victim):
                    return
            self._record.still_running.append(self._victim)

    async def _try_credentials(self) -> None:
        site, record = self._site, self._record
        members = [name for name in MACHINES if name != self._victim or not record.defects]
        async for _ in site.attempts(_LOOK_S, _SPREAD_S):
            record.between_cas = [name for name in members if site.authorities(name).count("BEGIN CERTIFICATE") > 1]
            record.accepted = {
                one for name in members if name in REPLICAS for one in await self._credentials.accepted(name)
            }
            if not record.between_cas and record.accepted.isdisjoint(record.ended_credentials()):
                return


def _role(name: str) -> str:
    return "--replica" if name in REPLICAS else "--node"
