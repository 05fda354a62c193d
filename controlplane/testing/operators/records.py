"""The order for a trial, and its record. The records travel between processes as JSON."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from enum import IntEnum
from typing import Any, Final, NamedTuple

from controlplane.testing.operators.faults import FaultPoint
from controlplane.testing.operators.scenario import Manifest, Scenario

__all__ = [
    "ComparedObject",
    "Discrepancy",
    "DiscrepancyRank",
    "Harm",
    "ObjectName",
    "OperatorCall",
    "OperatorSetup",
    "StepState",
    "StoredChange",
    "TimelineMark",
    "TrialOrder",
    "TrialRecord",
    "json_line",
]

_WRITES: Final = ("create", "update", "patch", "delete", "deletecollection")


def json_line(message: object) -> bytes:
    """Encode a message. Dataclasses become what ``dataclasses.asdict`` makes of them, without its slow deep copy."""
    text = json.dumps(message, default=lambda value: {one.name: getattr(value, one.name) for one in fields(value)})
    return text.encode() + b"\n"


@dataclass(frozen=True, slots=True)
class OperatorSetup:
    """The settings that all trials share.

    Attributes:
        manifests: objects that exist before the operator starts.
        patience_s: a wrong state is final after this time without a change.
        pod: the fields of an ``OperatorPod``: what the operator's Deployment gives its process.
    """

    command: list[str]
    manifests: list[Manifest]
    patience_s: float
    pod: dict[str, Any] = field(default_factory=dict)


class ObjectName(NamedTuple):
    kind: str
    namespace: str
    name: str


class OperatorCall(NamedTuple):
    """A request of the operator for a resource.

    Attributes:
        resource: with its subresource, as in roles: ``pods/exec``.
        code: the status of the answer, or 0 if the operator got none.
        changed: the request has changed an object or has run a command.
        may_be_stale: a list for which Kubernetes may answer with an old state.
        is_noise: an event or a part of the leader election.
        message: the API's explanation of an error.
        is_dry_run: the request only asks whether the API would accept a write.
    """

    at_s: float
    step: int
    verb: str
    group: str
    resource: str
    kind: str
    namespace: str
    name: str
    code: int = 0
    changed: bool = False
    may_be_stale: bool = False
    is_noise: bool = False
    message: str = ""
    is_dry_run: bool = False

    @property
    def is_write(self) -> bool:
        return self.verb in _WRITES

    @property
    def is_removal(self) -> bool:
        return self.verb.startswith("delete") or self.resource.endswith("/eviction")

    @property
    def object(self) -> ObjectName:
        return ObjectName(self.kind, self.namespace, self.name)

    def target(self, name: str | None = None) -> str:
        """Name the request as ``FaultPoint.target`` does, optionally with a pattern in place of the object's name."""
        parts = (self.verb, self.kind, self.name if name is None else name, self.resource.partition("/")[2])
        return "/".join(filter(None, parts))


class StoredChange(NamedTuple):
    """A change of an object in the store. ``what`` is ``created``, ``changed``, ``terminating`` or ``deleted``."""

    revision: int
    step: int
    kind: str
    what: str


class TimelineMark(NamedTuple):
    """Something other than a request. ``sort`` is ``step``, ``fault`` or ``note``."""

    at_s: float
    sort: str
    text: str


class ComparedObject(NamedTuple):
    """An object as it is compared.

    Attributes:
        is_direct: the operator or the user has written it, not only a controller.
        originals: the values that ``fields`` masks or omits because they probably vary, as pairs of path and value.
    """

    id: ObjectName
    fields: dict[str, str]
    is_direct: bool
    originals: Sequence[tuple[str, str]] = ()


class StepState(NamedTuple):
    """The cluster at the end of a step, with each creation and deletion since the operator's start.

    Attributes:
        created_in: the step of each creation. ``deleted_in`` has those of the deletions.
        period_s: the Unix times of the operator's start and of this state.
    """

    objects: list[ComparedObject]
    created: list[ObjectName]
    deleted: list[ObjectName]
    created_in: Sequence[int] = ()
    deleted_in: Sequence[int] = ()
    period_s: Sequence[float] = (0.0, 0.0)

    @classmethod
    def from_json(cls, row: list[Any]) -> StepState:
        objects = [ComparedObject(ObjectName(*name), *rest) for name, *rest in row[0]]
        return cls(objects, [ObjectName(*one) for one in row[1]], [ObjectName(*one) for one in row[2]], *row[3:])


class DiscrepancyRank(IntEnum):
    """Reports begin with the lowest rank, which says most about the cause."""

    LOST_DATA = -1
    SYMPTOM = 0
    OBJECT = 1
    FIELD = 2
    DELETIONS = 3
    CREATIONS = 4
    #: The condition of a wait is false.
    WAIT = 5
    #: It probably follows from another discrepancy.
    SIDE_EFFECT = 6


class Harm(IntEnum):
    """What a discrepancy means for the operator's user, the worst first. Reports print the names."""

    LOST_DATA = 0
    #: The operator is stuck, crashes or never rests, or a check fails.
    MALFUNCTION = 1
    MISSING_OBJECT = 2
    WRONG_CONFIGURATION = 3
    LEAKED_OBJECT = 4
    #: The object is left over, but the garbage collector will remove it with its owner.
    SURPLUS_OBJECT = 5
    SKIPPED_WORK = 6
    REPEATED_WORK = 7
    WRONG_STATUS = 8

    @property
    def label(self) -> str:
        return self.name.lower().replace("_", " ")


class Discrepancy(NamedTuple):
    """Something that is wrong at the end of a step.

    Attributes:
        rank: a DiscrepancyRank.
        key: is equal in trials that went wrong in the same way.
        text: a clause without a full stop.
        is_final: waiting cannot repair it.
        is_relative: it comes from the comparison with runs without faults.
        harm: a Harm.
    """

    rank: int
    key: str
    text: str
    is_final: bool = False
    is_relative: bool = True
    harm: int = Harm.MALFUNCTION


@dataclass(slots=True)
class TrialRecord:
    """The record of a trial. The trial ends with the first step that has discrepancies.

    Attributes:
        states: the state after each step, from step 0 on. None for a step that ended while a fault hindered it.
        unserved: the requests for kinds and versions that the API does not serve. Their ``name`` is the URL's path.
        objects: the objects at the end.
        is_alternative: the run has reached its states by other steps (see ``alternatives``).
        injected: the trial has reached its fault.
        error: why the trial could not run. ``step_refused``: because the API refused a step.
        ports: the TCP ports on which the operator listened. Only a scenario without steps looks for them.
        has_lock: the operator takes part in a leader election.
        longest_pause_s: the longest time in a step after which the state has changed again.
    """

    states: list[StepState | None] = field(default_factory=list)
    calls: list[OperatorCall] = field(default_factory=list)
    unserved: list[OperatorCall] = field(default_factory=list)
    changes: list[StoredChange] = field(default_factory=list)
    marks: list[TimelineMark] = field(default_factory=list)
    discrepancies: list[Discrepancy] = field(default_factory=list)
    objects: list[Manifest] = field(default_factory=list)
    is_alternative: bool = False
    injected: bool = False
    error: str = ""
    step_refused: bool = False
    ports: list[int] = field(default_factory=list)
    has_lock: bool = False
    longest_pause_s: float = 0.0
    log: str = ""

    @classmethod
    def from_json(cls, values: dict[str, Any]) -> TrialRecord:
        """Undo ``dataclasses.asdict``."""
        rows = {"calls": OperatorCall, "changes": StoredChange, "marks": TimelineMark, "discrepancies": Discrepancy}
        made: dict[str, Any] = {name: [row(*one) for one in values[name]] for name, row in rows.items()}
        made["unserved"] = [OperatorCall(*one) for one in values["unserved"]]
        made["states"] = [one and StepState.from_json(one) for one in values["states"]]
        return cls(**values | made)

    @property
    def last_step(self) -> int:
        return len(self.states) - 1


@dataclass(frozen=True, slots=True)
class TrialOrder:
    """A trial to run.

    Attributes:
        quiet_s: a run without faults goes on to the next step after this time without a change.
        point: None for a run without faults.
        references: the runs without faults, which a trial is compared with.
        lingers: wait at the end of the last step as long as a trial waits for a repair.
        isolated: run in a network namespace, so that the operator's ports are free.
    """

    scenario: Scenario
    quiet_s: float
    point: FaultPoint | None = None
    references: tuple[TrialRecord, ...] = ()
    lingers: bool = False
    isolated: bool = False

    @classmethod
    def from_json(cls, values: dict[str, Any]) -> TrialOrder:
        """Undo ``dataclasses.asdict``."""
        return cls(
            Scenario.from_json(values["scenario"]),
            values["quiet_s"],
            values["point"] and FaultPoint(*values["point"]),
            tuple(map(TrialRecord.from_json, values["references"])),
            values["lingers"],
            values["isolated"],
        )
