"""Finds the commands that a message advises. The module has no side effects."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

__all__ = ["DISARM", "JOIN", "LARGER_QUOTA", "Advice", "read_advice"]

JOIN: Final = "join ADDRESS --token TOKEN"
DISARM: Final = "etcdctl alarm disarm"
#: The manual's way to give the replica of a machine a larger quota.
LARGER_QUOTA: Final = "server --replica-arg=--quota-backend-bytes=BYTES"
#: Advice without a command of ``qd``. The owner wants to keep all data, so compaction is not among it.
_PHRASES: Final = {"larger --quota-backend-bytes": LARGER_QUOTA, DISARM: DISARM}
_COMMAND: Final = re.compile(
    r"`qd (?P<quoted>[^`]+)`|[:;] qd (?P<plain>[^;,()`]+)|(?:remove|delete) (?P<path>/[^\s,;]+)"
    r"|join again|add(?P<option> --rejoin)"
)
#: Without one of these words before it, a quoted command is only mentioned.
_REQUEST: Final = re.compile(r"\b(run|start|stop|finish|repeat|use|with)\b", re.IGNORECASE)
#: The owner types only commands of maintenance, and only complete ones.
_FOLLOWED: Final = re.compile(
    r"(server|uninstall|upgrade|certs (rotate|renew)|join \S+|local (up|down)|recover"
    r"|(certs revoke|member (remove|promote)|delete node|store move|snapshot restore|local (start|stop|kill|restore))"
    r" [^-\s]\S*)( --.*)?"
)
_PLACEHOLDER: Final = re.compile(r" (?!ADDRESS|TOKEN|CONT|(?<=recover --data-dir )DIR)[A-Z][A-Z-]+\b| --help")
#: Advice for a loss, which the owner follows only after that loss. The owner wants no undo and no new cluster.
_CONDITION: Final = re.compile(
    r"\b(if [^,:]*\b(gone|lost|never|stolen|others|want)|to (go back|undo|end them))\b", re.IGNORECASE
)
_SUBJECT: Final = re.compile(r"\b(all|majority|data|disk|machine)\b")
#: A join server logs the advice that it has given to another machine.
_FOR_ANOTHER: Final = re.compile(r"event=newcomer_refused .*")
_MACHINE: Final = re.compile(r"\b[Oo]n (m\d|a(?:nother| control-plane)? machine)\b")


@dataclass(frozen=True, slots=True)
class Advice:
    """The arguments of ``qd``, or ``rm PATH``, for the machine ``on``. If that is empty, any replica will do."""

    on: str
    line: str
    message: str = field(default="", compare=False)

    @property
    def deletes(self) -> bool:
        return self.line.startswith(("uninstall", "rm ")) or "--destroy" in self.line


def read_advice(message: str, here: str, lost: Collection[str] = ()) -> list[Advice]:
    """Return the advice in a message of or about the machine ``here``, in its order, but deletions last.

    Args:
        lost: what the owner knows to be lost: its ``data`` or ``disk``, the ``machine``, a ``majority``, or ``all``.
    """
    found = []
    for whole in re.split(r"\.(?:\s|$)|\n", _FOR_ANOTHER.sub("", message)):
        sentence = re.sub(r"qd --folder \S+", "qd", _applicable(whole, set(lost)))  # the owner adds the folder
        found += [Advice("", line, message) for phrase, line in _PHRASES.items() if phrase in sentence]
        for match in _COMMAND.finditer(sentence):
            if match["quoted"] and not _REQUEST.search(sentence, 0, match.start()):
                continue
            line = (match["quoted"] or match["plain"] or JOIN + (match["option"] or "")).strip(' "')
            after = _MACHINE.match(sentence, match.end() + 1)
            named = after[1] if after else ["", *_MACHINE.findall(sentence[: match.start()])][-1]
            on = named if named.startswith("m") else ""
            if match["path"]:
                found.append(Advice(on or here, f"rm {match['path']}", message))
            elif line.startswith("token create"):  # it prints a command for the machine that needs the token
                found += [] if "`qd join " in message else [Advice(here, JOIN, message)]
            elif _FOLLOWED.fullmatch(line := JOIN if line == "join" else line) and not _PLACEHOLDER.search(line):
                is_local = line.startswith(("server", "join", "uninstall", "upgrade", "certs renew"))
                found.append(Advice(on or (here if is_local else ""), line, message))
    return sorted(dict.fromkeys(found), key=lambda one: one.deletes)


def _applicable(sentence: str, lost: set[str]) -> str:
    """Cut a sentence at its first condition that does not hold."""
    for condition in _CONDITION.finditer(sentence):
        if not (subjects := _SUBJECT.findall(condition[0])) or not lost.issuperset(subjects):
            return sentence[: condition.start()]
    return sentence
