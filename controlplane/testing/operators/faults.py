"""The faults that an operator is tested with, and the points at which they are injected."""

from __future__ import annotations

import re
from enum import StrEnum
from typing import Final, NamedTuple

from controlplane.base.errors import ConfigError
from controlplane.kube.encoding.config_file import nearest

__all__ = ["WATCH_FAULTS", "FaultPoint", "OperatorFault", "fault_named"]


class OperatorFault(StrEnum):
    """A kind of fault. ``injections`` implements each of them."""

    CRASH = "crash"
    LOST_ANSWER = "lost-answer"
    REFUSED = "refused"
    LAGGING_WATCH = "lagging-watch"
    SILENT_WATCH = "silent-watch"
    MISSED_STATE = "missed-state"
    STALE_LIST = "stale-list"
    TWO_LEADERS = "two-leaders"
    DEAD_LEADER = "dead-leader"
    RESTORE = "restore"


WATCH_FAULTS: Final = (OperatorFault.LAGGING_WATCH, OperatorFault.SILENT_WATCH, OperatorFault.MISSED_STATE)
_ID: Final = re.compile(r"([^:]+):(\d{1,3}):([a-z-]+)(?:=([a-z0-9-]+))?:(.+?)(?:#([1-9]\d{0,5}))?")
_OPTIONS: Final = {
    OperatorFault.REFUSED: "409|429|500",
    OperatorFault.MISSED_STATE: "two-steps",
    OperatorFault.TWO_LEADERS: "two-steps",
    OperatorFault.STALE_LIST: r"(start-of|end-of|deletion-in)-\d+",
}


def fault_named(name: str) -> OperatorFault:
    """Return the fault with this name. Raises ConfigError."""
    names = [fault.value for fault in OperatorFault]
    if name not in names:
        near = nearest(name, names)
        raise ConfigError(
            f"unknown fault {name!r}; " + (f"did you mean {near}?" if near else f"want {', '.join(names)}")
        )
    return OperatorFault(name)


class FaultPoint(NamedTuple):
    """A fault, and when it happens. Points name requests by verb and object, because their order differs between runs.

    Attributes:
        target: a request such as ``create/Service/web`` or ``patch/Page/hello/status``, or a kind.
        nth: which of the step's requests with this target is hit.
        option: the status code of a refusal, the state that a stale list shows, or ``two-steps`` for a fault that lasts
            until the end of the next step.
    """

    scenario: str
    step: int
    fault: str
    target: str
    nth: int = 1
    option: str = ""

    def __str__(self) -> str:
        """The name that ``--replay`` takes."""
        option, nth = f"={self.option}" if self.option else "", f"#{self.nth}" if self.nth > 1 else ""
        return f"{self.scenario}:{self.step}:{self.fault}{option}:{self.target}{nth}"

    @classmethod
    def parse(cls, text: str) -> FaultPoint:
        """Undo ``str``. Raises ConfigError."""
        if (found := _ID.fullmatch(text)) is None:
            raise ConfigError(f"{text!r} does not name a trial; copy the name from a report")
        scenario, step, fault, option, target, nth = found.groups("")
        return cls(scenario, int(step), fault, target, int(nth or 1), option).checked()

    def checked(self) -> FaultPoint:
        """Return the point. Raises ConfigError if the fault is unknown or does not take the option."""
        allowed = _OPTIONS.get(fault_named(self.fault), "")
        if (self.option or self.fault == OperatorFault.STALE_LIST) and not re.fullmatch(allowed, self.option):
            raise ConfigError(f"the fault {self.fault} does not take the option {self.option!r}")
        return self

    @property
    def last_step(self) -> int:
        return self.step + (self.option == "two-steps")

    @property
    def verb(self) -> str:
        return self.target.partition("/")[0] if "/" in self.target else ""

    @property
    def kind(self) -> str:
        return self.target.split("/")[1] if "/" in self.target else self.target

    def describe(self) -> str:
        """Say what happens, as a clause that can follow "when"."""
        request = f"`{self.target.replace('/', ' ', 1)}`" + (f" (number {self.nth})" if self.nth > 1 else "")
        span = " during this step and the next" if self.option == "two-steps" else ""
        age = self.option.replace("-of-", " of step ").replace("-in-", " in step ")
        return {
            OperatorFault.CRASH: f"the operator crashes after {request}",
            OperatorFault.LOST_ANSWER: f"{request} is stored but its answer is lost",
            OperatorFault.REFUSED: f"{request} is refused with status {self.option or 500}",
            OperatorFault.LAGGING_WATCH: f"the watch of {self.kind} lags"
            + (f" from {request} on" if self.verb else ""),
            OperatorFault.SILENT_WATCH: f"the watch of {self.kind} falls silent and is then closed",
            OperatorFault.MISSED_STATE: f"the watch of {self.kind} misses the changes{span} and must list again",
            OperatorFault.STALE_LIST: f"the operator restarts and its first list of {self.kind} is from the {age}",
            OperatorFault.TWO_LEADERS: f"{request} of a replaced leader arrives after its successor's work{span}",
            OperatorFault.DEAD_LEADER: f"the Raft leader dies during {request} and all connections break",
            OperatorFault.RESTORE: f"the cluster is restored to its state before {request}",
        }[OperatorFault(self.fault)]
