"""Seccomp profiles, and their files in the format of the OCI runtime specification."""

from __future__ import annotations

import errno
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from controlplane.kube.encoding.config_file import Section, read_settings

#: The kernel's numbers of actions. The low 16 bits of ``ERRNO`` and ``TRACE`` hold an error number.
ERRNO, TRACE, LOG, ALLOW = 0x0005_0000, 0x7FF0_0000, 0x7FFC_0000, 0x7FFF_0000
_ACTIONS: Final = {
    "SCMP_ACT_ALLOW": ALLOW, "SCMP_ACT_LOG": LOG, "SCMP_ACT_TRACE": TRACE, "SCMP_ACT_ERRNO": ERRNO,
    "SCMP_ACT_TRAP": 0x0003_0000, "SCMP_ACT_KILL": 0, "SCMP_ACT_KILL_THREAD": 0, "SCMP_ACT_KILL_PROCESS": 0x8000_0000,
}  # fmt: skip
#: libseccomp's numbers of comparisons.
LESS, EQUAL, MASKED_EQUAL = 2, 4, 7
_OPERATORS: Final = {
    "SCMP_CMP_NE": 1, "SCMP_CMP_LT": LESS, "SCMP_CMP_LE": 3, "SCMP_CMP_EQ": EQUAL, "SCMP_CMP_GE": 5, "SCMP_CMP_GT": 6,
    "SCMP_CMP_MASKED_EQ": MASKED_EQUAL,
}  # fmt: skip
_BYTES_MAX: Final = 256 * 1024
#: libseccomp cannot be interrupted, and its time grows steeply with the number of conditions.
_RULES_MAX, _CONDITIONS_MAX = 2048, 256


class Comparison(NamedTuple):
    """A condition for an argument of a call. ``MASKED_EQUAL`` takes the mask, and then the expected value."""

    argument: int
    operator: int
    value: int
    second_value: int = 0


class CallRule(NamedTuple):
    """The action for a system call whose arguments meet all conditions."""

    call: str
    action: int
    conditions: tuple[Comparison, ...] = ()


class CallProfile(NamedTuple):
    """Rules for the machine's own ABI and for ``architectures``. A call through another ABI kills its thread."""

    default_action: int
    architectures: tuple[str, ...]
    rules: tuple[CallRule, ...]


def read_profile(path: Path) -> CallProfile:
    """Read the file of a profile. Raises ConfigError, also for unknown keys, which may be meant to forbid a call."""
    top = read_settings(path, bytes_max=_BYTES_MAX)
    top.only("defaultAction", "defaultErrnoRet", "architectures", "flags", "syscalls", "comment")
    rules: list[CallRule] = []
    for entry in top.sections("syscalls"):
        rules += _rules(entry.only("names", "action", "errnoRet", "args", "comment").require("names"))
        if len(rules) > _RULES_MAX or sum(len(one.conditions) for one in rules) > _CONDITIONS_MAX:
            raise entry.invalid(f"more than {_RULES_MAX} rules or {_CONDITIONS_MAX} conditions, counting each name")
    default_action = _action(top, "defaultAction", "defaultErrnoRet")
    return CallProfile(default_action, tuple(top.texts("architectures")), tuple(rules))


def _rules(entry: Section) -> Iterator[CallRule]:
    action, conditions = _action(entry, "action", "errnoRet"), tuple(map(_comparison, entry.sections("args")))
    if len(conditions) > 6:
        raise entry.invalid("want at most 6 conditions", "args")
    # If two conditions examine the same argument, runc lets any one condition suffice.
    is_repeated = len({one.argument for one in conditions}) < len(conditions)
    alternatives = [(one,) for one in conditions] if is_repeated else [conditions]
    for index, name in enumerate(entry.texts("names")):
        if not re.fullmatch("[a-z0-9_]+", name):
            raise entry.invalid("want the name of one system call, in lower case", "names", index)
        yield from (CallRule(name, action, one) for one in alternatives)


def _comparison(entry: Section) -> Comparison:
    entry.only("index", "op", "value", "valueTwo")
    values = (_number(entry, key, 2**64 - 1) for key in ("value", "valueTwo"))
    return Comparison(_number(entry, "index", 5), _choice(entry, "op", _OPERATORS), *values)


def _action(entry: Section, key: str, error_key: str) -> int:
    action = _choice(entry, key, _ACTIONS)
    return action | _number(entry, error_key, 4094, errno.EPERM) if action in (ERRNO, TRACE) else action


def _choice(entry: Section, key: str, choices: Mapping[str, int]) -> int:
    if (name := entry.require(key).text(key)) not in choices:
        raise entry.invalid(f"want one of {', '.join(choices)}", key)
    return choices[name]


def _number(entry: Section, key: str, highest: int, default: int = 0) -> int:
    text = entry.text(key, str(default))
    if not re.fullmatch("0|[1-9][0-9]{0,19}", text) or int(text) > highest:
        raise entry.invalid(f"want a whole number from 0 to {highest}", key)
    return int(text)
