"""The record of an owner's history, and the rules that judge it. No rule depends on how long anything took."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from chaos.judge.findings import Finding, Verdict, judge
from chaos.owner.steps import MACHINES, REPLICAS, SET_UP, SPARE
from chaos.tracebacks import summary, unexpected_errors

__all__ = [
    "BINDING",
    "CERTIFICATE",
    "JOIN_TOKEN",
    "MACHINE_CERTIFICATE",
    "POD_TOKEN",
    "OwnerRecord",
    "TypedCommand",
    "operations_finding",
    "owner_findings",
]

CERTIFICATE, JOIN_TOKEN, POD_TOKEN = "the user's certificate", "the join token", "the service account's token"
MACHINE_CERTIFICATE: Final = "the old certificate of the victim"
#: The role binding that the owner deletes after the first snapshot.
BINDING: Final = "former-colleague"
_LOCKED: Final = ("upgrade", "certs rotate", "store move", "snapshot restore", "member remove")
_STEP: Final = re.compile(r"^(step \d of|the replicas refuse writes|m\d: )", re.MULTILINE)
_OLD_LINES: Final = (SET_UP, "join ADDRESS --token OLD-TOKEN")


@dataclass(slots=True)
class TypedCommand:
    """A command with its placeholders, and its outcome. ``mishap`` is the state of the machine ``on``."""

    on: str
    line: str
    code: int | None = None
    output: str = ""
    mishap: str = ""
    #: The machine's CA certificates changed while only this command ran.
    changed_ca: bool = False
    ended_pods: bool = False
    #: The machine that had a mishap meanwhile, and the number of commands that began meanwhile.
    absent: str = ""
    overlaps: int = 0
    #: After a restore: the deleted role binding has returned, and these ended credentials work.
    revived_binding: bool = False
    revived: set[str] = field(default_factory=set)
    #: The running command that had printed progress when this one began, and its number of lines when this one
    #: reported its first step or ended.
    inside: TypedCommand | None = None
    outer_lines: int = 0

    def __str__(self) -> str:
        return f"`qd {self.line}` on {self.on}{f' ({self.mishap})' if self.mishap else ''}"

    @property
    def operation(self) -> str:
        words = self.line.split()
        return " ".join(words[: 1 if words[0] in ("join", "upgrade") else 2])

    @property
    def has_worked(self) -> bool:
        """Whether the command has succeeded, or has reported a step that needs the lock."""
        return self.code == 0 or bool(_STEP.search(self.output))

    def may_remove(self, machine: str) -> bool:
        """Whether this command is the owner's explicit word to remove or replace the machine."""
        words = self.line.split()
        leaves = self.on == machine and words[0] == "uninstall" and "--yes" in words and self.mishap != "unmounted"
        replaces = self.on in (machine, SPARE) and "TOKEN" in words
        is_late = machine == self.absent or f"{machine} was left out" in self.output
        locks_out = "rotate" in words and "--force" in words and is_late
        is_refused = (self.code or 0) > 0 and not self.has_worked
        return (leaves or replaces or locks_out or machine in words) and not is_refused


@dataclass(slots=True)
class OwnerRecord:
    """What the owner has typed and seen in one history."""

    commands: list[TypedCommand] = field(default_factory=list)
    victim: str = ""
    #: Each claim that was about to be deleted, with the question or the advice that the owner saw.
    warnings: list[tuple[str, str]] = field(default_factory=list)
    #: The machines that were revoked before the repair, and the number of commands until then.
    revoked: set[str] = field(default_factory=set)
    before_repair: int = 0
    #: The removed machines whose pods did not stop, although they could reach the cluster.
    still_running: list[str] = field(default_factory=list)
    #: The credentials that work at the end.
    accepted: set[str] = field(default_factory=set)
    #: The machines that trust two CAs at the end.
    between_cas: list[str] = field(default_factory=list)
    #: Why the cluster is not whole at the end.
    defects: list[str] = field(default_factory=list)
    rows: int = 0
    lost_rows: dict[str, int] = field(default_factory=dict)
    logged_errors: list[str] = field(default_factory=list)

    def old_lines(self) -> Iterator[TypedCommand]:
        """Yield the lines with old tokens that have ended before the owner removed or replaced their machine."""
        for number, one in enumerate(self.commands):
            earlier = self.commands[: number + 1 + one.overlaps]
            if one.line in _OLD_LINES and not any(other.may_remove(one.on) for other in earlier):
                yield one

    def undisturbed(self) -> Iterator[TypedCommand]:
        """Yield the commands up to the first mishap, kill, overlap, failure or removal."""
        for one in self.commands:
            if one.absent or one.overlaps or (one.code or 0) < 0:
                return
            if one.operation != "member remove" or one.line.endswith(REPLICAS):
                yield one
            if one.code != 0 or any(map(one.may_remove, MACHINES)):
                return

    def must_stop(self, machine: str) -> bool:
        """Whether the machine was removed, has not joined again, and still shares a CA with the cluster."""
        removal = f"{'member remove' if machine in REPLICAS else 'delete node'} {machine}"
        is_removed = machine in self.revoked and any(one.code == 0 and one.line == removal for one in self.commands)
        return is_removed and not any(one.line.startswith(("join", SET_UP, "certs rotate")) for one in self.commands)

    def ended_credentials(self, *, at_end: bool = True) -> dict[str, str]:
        """Return the credentials that must not work, with the reasons. At the end, a killed rotation counts too."""
        ended = {MACHINE_CERTIFICATE: "its revocation"} if self.victim in self.revoked else {}
        ends = {
            "certs revoke USER": CERTIFICATE, "token revoke OLD-TOKEN": JOIN_TOKEN,
            f"certs revoke {self.victim}": MACHINE_CERTIFICATE, f"member remove {self.victim}": MACHINE_CERTIFICATE,
        }  # fmt: skip
        for one in self.commands:
            is_finished = one.code == 0 or (at_end and one.changed_ca and not self.between_cas)
            if one.operation == "certs rotate" and is_finished:
                tokens = [JOIN_TOKEN, POD_TOKEN] if "--revoke-tokens" in one.line else [JOIN_TOKEN]
                ended |= dict.fromkeys([CERTIFICATE, MACHINE_CERTIFICATE, *tokens], str(one))
            elif one.code == 0 and one.line in ends:
                ended[ends[one.line]] = str(one)
        return ended


def owner_findings(record: OwnerRecord) -> list[Finding]:
    """Judge one history."""
    errors = [f"{one}: {summary(error)}" for one in record.commands for error in unexpected_errors(one.output)]
    hung = [f"{one} did not end" for one in record.commands if one.code is None]
    unnamed = [f"{claim}: {text!r}" for claim, text in record.warnings if not re.search(f"{claim}.*back", text)]
    rules = {
        "nothing deleted a volume without naming its claim and last backup": unnamed,
        "only the owner's word removed a machine, and its pods then stopped": _removals(record),
        "what was revoked stayed revoked": _revivals(record),
        "set-up lines could be repeated": _repetitions(record),
        "one operation ran at a time, and qd status showed unfinished work": _overlaps(record),
        "the advice led to a whole cluster": [*hung, *record.defects],
        "no process logged a traceback or an internal error": [*errors, *record.logged_errors],
    }
    lost = [f"{claim} lacks {number} rows" for claim, number in record.lost_rows.items() if number]
    findings = [judge(rule, len(record.commands), violations) for rule, violations in rules.items()]
    return [*findings, judge("no acknowledged row was lost", record.rows, lost)]


def operations_finding(records: Sequence[OwnerRecord]) -> Finding:
    """A product that refuses everything breaks no rule. So an operation that ran undisturbed must succeed sometime."""
    tried = {one.operation for record in records for one in record.undisturbed()}
    never = tried - {one.operation for record in records for one in record.commands if one.code == 0}
    verdict, note = (Verdict.INCONCLUSIVE, f"never: {', '.join(sorted(never))}") if never else (Verdict.PASS, "")
    return Finding("every undisturbed operation succeeded at least once", verdict, len(tried), note=note)


def _removals(record: OwnerRecord) -> Iterator[str]:
    commands = record.commands[: record.before_repair]
    yield from (f"{one} succeeded" for one in record.old_lines() if one.mishap == "unmounted" and one.code == 0)
    for machine in sorted(record.revoked):
        if not any(one.may_remove(machine) for one in commands):
            yield f"{machine} was revoked, but no command asked for that"
    yield from (f"{machine} was removed, but its pods still run" for machine in record.still_running)


def _revivals(record: OwnerRecord) -> Iterator[str]:
    for credential, command in record.ended_credentials().items():
        if credential in record.accepted:
            yield f"{credential} works after {command}"
    for one in record.commands:
        yield from (f"{credential} works again after {one}" for credential in sorted(one.revived))
        if one.revived_binding and BINDING not in one.output:
            yield f"{one} did not list the role binding {BINDING}"


def _repetitions(record: OwnerRecord) -> Iterator[str]:
    for one in record.old_lines():
        if one.line == SET_UP and not one.mishap:
            if (one.code or 0) > 0:
                yield f"{one} exited with {one.code}: {one.output.strip()}"
            elif one.ended_pods and one is record.commands[0]:  # later, another command may be the cause
                yield f"{one} ended pods"


def _overlaps(record: OwnerRecord) -> Iterator[str]:
    for one in record.commands:
        if one.inside is None or one.inside.output.count("\n") <= one.outer_lines:
            continue
        if all(each.has_worked and each.line.startswith(_LOCKED) for each in (one, one.inside)):
            yield f"{one} worked in the middle of {one.inside}"
    if record.between_cas and not any("certs rotate" in problem for problem in record.defects):
        yield f"qd status does not show that a rotation is unfinished on {', '.join(record.between_cas)}"
