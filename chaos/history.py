"""The history of a run: the operations of the clients with their results, and the faults. It is written as JSON lines
during the run.

The module first defines the records, which are plain values, and then the writer and the reader of the file. The first
line of the file has the format version, which is 1. ``chaos.judge`` judges a history. docs/reference/files.md
describes the format for people who record histories of other systems.

New record kinds and fields may be added, each field with a default, but none are removed, so that old files stay
readable. All times are in nanoseconds of ONE monotonic clock, that of the process that ran the load.

An operation is written once, when its outcome is known. A process has at most one outstanding operation. After an
operation with an unknown outcome, the client continues under a new process name, because that operation stays
concurrent with all later ones.
"""

from __future__ import annotations

import json
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import MISSING, dataclass, field, fields, replace
from pathlib import Path
from types import NoneType, TracebackType
from typing import Any, Final, Literal, Self, TextIO, get_args

from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError
from controlplane.base.files.private_files import open_private
from controlplane.base.processes.process import uncollected

__all__ = [
    "FORMAT_VERSION",
    "KEYED",
    "WRITES",
    "CacheSeen",
    "CacheStep",
    "Change",
    "Compare",
    "Event",
    "Header",
    "History",
    "Kind",
    "ListedKey",
    "Listing",
    "LockHold",
    "Mark",
    "NodeSeen",
    "ObjectSeen",
    "Op",
    "Outcome",
    "PodSeen",
    "ProcessSeen",
    "Recorder",
    "Seen",
    "Stalled",
    "Stamp",
    "Step",
    "WatchResponse",
    "load",
]

FORMAT_VERSION: Final = 1

Kind = Literal["put", "get", "http", "delete", "txn", "grant", "keepalive", "revoke", "compact", "api", "connection"]
#: Operations on keys, and the subset of them that may write.
KEYED: Final = frozenset({"put", "get", "delete", "txn"})
WRITES: Final = frozenset({"put", "delete", "txn"})
#: Outcome of an operation. ok: it was applied. fail: it was certainly not applied. info: it is not known whether it was
#: applied.
Outcome = Literal["ok", "fail", "info"]
#: An equality condition of a transaction: (key, compared attribute, expected value). The numeric attributes of a
#: missing key are 0.
Compare = tuple[str, Literal["value", "create", "mod", "version"], "str | int"]
#: A step of a transaction's branch: ("get", key), ("put", key, value) or ("delete", key).
Step = tuple[str, ...]
#: Result of a get: (value, create revision, mod revision, version), or None if the key does not exist.
Seen = tuple[str, int, int, int]
CacheStep = Literal["list", "open", "event", "bookmark", "end", "broken"]


@dataclass(frozen=True, slots=True)
class Header:
    """The first line of the file."""

    run: str
    prefix: str
    started_at: str
    endpoints: list[str]
    #: Location of the state: ``embedded`` in our replicas, which apply a repeated write only once, or in an etcd
    #: cluster, which may apply it twice.
    store: str = "embedded"
    #: Prefix of the keys that several clients write, of locks, and of keys with leases. It is empty if there are no
    #: such keys.
    shared_prefix: str = ""
    #: The same moment on the recorder's monotonic clock and on the wall clock. Both are 0 if it was not recorded.
    anchor_ns: int = 0
    anchor_wall_ms: int = 0
    format_version: int = FORMAT_VERSION


@dataclass(frozen=True, slots=True)
class Op:
    """One operation of one client process.

    ``value`` is the value that was written or read; None if the key did not exist. ``revision`` comes from the reply's
    header: for a write it is the write's own revision, for a read the revision of the state that was read.
    ``mod_revision`` and ``version`` belong to the key that was read. ``attempts_failed`` counts the unanswered attempts
    of one HTTP request, including the last one.

    ``part`` is the part of the load. ``kv`` writes every key once, and ``txn`` and ``append`` let clients compete for
    few keys. ``lease`` and ``lock`` use leases and locks. A ``delete`` has no ``value``. A ``txn`` has ``compares`` and
    two branches. When its outcome is known, it also has ``succeeded`` (for a delete: whether the key existed) and the
    ``results`` of the executed branch: what each get read, and None for the other steps. ``serializable`` reads may
    return old data, but not wrong data.

    ``member`` and ``term`` come from the reply's header. ``lease`` is the lease that was granted, renewed, revoked or
    attached to the key. ``ttl_s`` is its remaining time to live according to the reply; 0 means that the lease no
    longer exists. ``asked`` is the revision that a compaction requested.

    The kind ``api`` is a request of a bystander. Its part is ``renewal``, ``admin`` or ``dns``. With the part
    ``plain``, it is a call of the plain client ``key``, and a write has a ``value`` and its ``revision``.

    On test machines, the ``key`` of an ``http`` request names its path, and ``via`` the machine on which its client
    depends. The kind ``connection`` is the whole life of a kept connection to a pod on the machine ``reached``.
    """

    id: int
    process: str
    kind: Kind
    endpoint: str
    key: str
    call_ns: int
    return_ns: int
    outcome: Outcome
    value: str | None = None
    revision: int = 0
    mod_revision: int = 0
    version: int = 0
    attempts_failed: int = 0
    error: str = ""
    part: str = "kv"
    create_revision: int = 0
    serializable: bool = False
    member: str = ""
    term: int = 0
    lease: int = 0
    ttl_s: int = 0
    asked: int = 0
    succeeded: bool | None = None
    compares: Sequence[Compare] = ()
    then: Sequence[Step] = ()
    otherwise: Sequence[Step] = ()
    results: Sequence[Seen | None] = ()
    via: str = ""
    reached: str = ""


@dataclass(frozen=True, slots=True)
class Event:
    """One change that the watcher received."""

    segment: int
    key: str
    value: str
    revision: int
    version: int
    received_ns: int


@dataclass(frozen=True, slots=True)
class ListedKey:
    """One key of a listing."""

    key: str
    value: str
    create_revision: int
    mod_revision: int
    version: int


@dataclass(frozen=True, slots=True)
class Listing:
    """All keys under the prefix at one revision.

    ``reason`` is ``start`` (the watcher starts), ``relist`` (the watcher had to list again), ``final`` (the read-back
    at the end) or ``shared`` (the final read-back of the shared prefix). For ``start`` and ``relist``, ``segment`` is
    the number of the watch that follows.
    """

    reason: Literal["start", "relist", "final", "shared"]
    segment: int
    revision: int
    at_ns: int
    rows: list[ListedKey]


@dataclass(frozen=True, slots=True)
class Mark:
    """An action on the cluster, or an observation of it. ``act`` is the name of the experiment, and ``n`` the number of
    its trial, from 1.

    The verdict reads marks with these names and details:

    - ``begin``: title, seed, budgets, workload, proves.
    - ``fault``: id, fault, victims, says, excused. With ``prepares``, it only sets the scene. With ``away``, its
      victims are machines that it takes away. With ``quorum_lost``, no majority is left.
    - ``healed``: id, proof. If ``proof.bit`` is false, the fault had no effect.
    - ``recovered``, ``observed``, ``restored``, ``load-recovered``, ``run-ended``.
    - ``restore-unconfirmed``: see ``chaos.judge.restores``.
    - ``rate``, ``size``: see ``chaos.judge.autoscaling``.
    - ``monitored``: see ``chaos.judge.alerts``.
    - ``impossible``: reason.
    - ``deviated``: what, text.
    - ``logged-errors``: errors. These are the tracebacks and internal errors in logs that no trial declared.
    - ``proved``: what, seen. If ``seen`` is empty, no evidence was found.

    The report also reads ``seen`` (leader, term, roles).
    """

    act: str
    n: int
    name: str
    at_ns: int
    detail: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Change:
    """One event of a watch response. ``value`` is None if the key was deleted. ``was`` and ``was_revision`` are the
    previous value and its mod revision; None and 0 if the event did not include them."""

    key: str
    value: str | None
    create_revision: int
    mod_revision: int
    version: int
    was: str | None = None
    was_revision: int = 0


@dataclass(frozen=True, slots=True)
class WatchResponse:
    """One response of one watch.

    ``watch`` is the name of the watcher, and ``segment`` counts its watches, from 1. The first response of each watch
    is ``created`` and has the request: the ``prefix`` (or a ``single`` key), the start revision (0: from now on),
    whether previous values were requested, and whether the watch ends before the run does (``brief``). ``revision``
    comes from the header. A ``progress`` response promises that all changes up to that revision were delivered.
    """

    watch: str
    segment: int
    received_ns: int
    revision: int
    changes: Sequence[Change] = ()
    created: bool = False
    prefix: str = ""
    single: bool = False
    start_revision: int = 0
    prev_kv: bool = False
    brief: bool = False
    progress: bool = False
    canceled: bool = False
    compact_revision: int = 0


@dataclass(frozen=True, slots=True)
class LockHold:
    """A period in which a client believed that it held a lock. ``token`` is the create revision of the lock key, or the
    revision at which the server's ``Lock`` has answered."""

    process: str
    key: str
    token: int
    lease: int
    from_ns: int
    until_ns: int


@dataclass(frozen=True, slots=True)
class PodSeen:
    """A change of a workload's pod according to the API. ``gone`` means that the pod no longer exists."""

    at_ns: int
    workload: str
    uid: str
    name: str
    node: str = ""
    ready: bool = False
    deleting: bool = False
    restarts: int = 0
    gone: bool = False


@dataclass(frozen=True, slots=True)
class ObjectSeen:
    """A change of an object of the application according to the API. ``chaos.judge.objects`` defines the ``facts`` of
    each ``kind``. ``gone`` means that the object no longer exists."""

    at_ns: int
    kind: str
    namespace: str
    name: str
    uid: str
    facts: Mapping[str, Any] = field(default_factory=dict)
    gone: bool = False


@dataclass(frozen=True, slots=True)
class ProcessSeen:
    """The start or end of a pod's process on a node, as observed on the machine, independently of the API."""

    at_ns: int
    workload: str
    uid: str
    node: str
    running: bool


@dataclass(frozen=True, slots=True)
class NodeSeen:
    """A change in the observed state of a node.

    ``heard``: its agent, asked directly, has a session with a replica. If it has none, the last known session was at
    ``since_ns`` or later. ``condemned``: the API says that the node's pods must be evicted.
    """

    at_ns: int
    node: str
    heard: bool = False
    since_ns: int = 0
    condemned: bool = False


@dataclass(frozen=True, slots=True)
class Stamp:
    """A pod of a StatefulSet reported that it runs. ``beside`` is the uid of another pod with the same name that ran at
    the same moment."""

    at_ns: int
    pod: str
    uid: str
    node: str
    beside: str = ""


@dataclass(frozen=True, slots=True)
class CacheSeen:
    """A step of a plain client's list-and-watch cache, and its resource version afterwards. A watch is ``open`` until
    its ``end``, or until it is ``broken`` by an error."""

    at_ns: int
    cache: str
    step: CacheStep
    revision: int


@dataclass(frozen=True, slots=True)
class Stalled:
    """The process that ran the load was stalled: it should have continued at ``from_ns``, but continued only at
    ``until_ns``. It observed nothing in between."""

    from_ns: int
    until_ns: int


@dataclass(slots=True)
class History:
    """A complete history file, in memory."""

    header: Header
    ops: list[Op] = field(default_factory=list)
    events: list[Event] = field(default_factory=list)
    listings: list[Listing] = field(default_factory=list)
    marks: list[Mark] = field(default_factory=list)
    told: list[WatchResponse] = field(default_factory=list)
    holds: list[LockHold] = field(default_factory=list)
    pods: list[PodSeen] = field(default_factory=list)
    processes: list[ProcessSeen] = field(default_factory=list)
    nodes: list[NodeSeen] = field(default_factory=list)
    stamps: list[Stamp] = field(default_factory=list)
    stalls: list[Stalled] = field(default_factory=list)
    #: The last line is incomplete, because the run was killed.
    torn: bool = False
    objects: list[ObjectSeen] = field(default_factory=list)
    caches: list[CacheSeen] = field(default_factory=list)

    def of_kind(self, *kinds: Kind) -> list[Op]:
        """Return the operations of these kinds."""
        return [op for op in self.ops if op.kind in kinds]

    def of_part(self, *parts: str) -> list[Op]:
        """Return the operations of these parts of the load."""
        return [op for op in self.ops if op.part in parts]


# -- the file ----------------------------------------------------------------------------------------------------------


_Record = (
    Header | Op | Event | Listing | Mark | WatchResponse | LockHold | PodSeen | ProcessSeen | NodeSeen | Stamp | Stalled
    | ObjectSeen | CacheSeen
)  # fmt: skip
#: Fields of each record type with their defaults. A field that has its default value is not written.
_FIELDS: Final = {
    kind: tuple((f.name, f.default if f.default_factory is MISSING else MISSING) for f in fields(kind))
    for kind in (
        Header,
        Op,
        Event,
        Listing,
        Mark,
        WatchResponse,
        LockHold,
        PodSeen,
        ProcessSeen,
        NodeSeen,
        Stamp,
        Stalled,
        ObjectSeen,
        CacheSeen,
    )
}
_ALWAYS: Final = frozenset({"format_version", "revision"})
#: Kind of line -> type of the record, and the attribute of :class:`History` that holds such records.
_PLACES: Final[Mapping[str, tuple[type[Any], str]]] = {
    "op": (Op, "ops"),
    "listing": (Listing, "listings"),
    "told": (WatchResponse, "told"),
    "event": (Event, "events"),
    "mark": (Mark, "marks"),
    "hold": (LockHold, "holds"),
    "pod": (PodSeen, "pods"),
    "process": (ProcessSeen, "processes"),
    "node": (NodeSeen, "nodes"),
    "stamp": (Stamp, "stamps"),
    "stalled": (Stalled, "stalls"),
    "object": (ObjectSeen, "objects"),
    "cache": (CacheSeen, "caches"),
}


class Recorder:
    """Writes a history file. Close it, or use it as a context manager."""

    def __init__(self, path: Path, header: Header, clock: Clock) -> None:
        self.path = path
        self._clock = clock
        # The file is line buffered, so that all recorded lines are in the file if this process is killed.
        self._file: TextIO = open(  # noqa: SIM115 - closed by close()
            path, "x", buffering=1, encoding="utf-8", opener=open_private
        )
        self._next_id = 1
        self.header = replace(header, anchor_ns=self.now_ns(), anchor_wall_ms=clock.wall_ms())
        self._put("header", self.header)

    def now_ns(self) -> int:
        """Return the current time on the clock of this history."""
        return int(self._clock.monotonic() * 1e9)

    def next_id(self) -> int:
        """Return a new operation id."""
        self._next_id += 1
        return self._next_id - 1

    def op(self, op: Op) -> None:
        """Record an operation that has ended."""
        self._put("op", op)

    def event(self, event: Event) -> None:
        """Record a change that the watcher received."""
        self._put("event", event)

    def listing(self, listing: Listing) -> None:
        """Record a listing of all keys."""
        self._put("listing", listing)

    def mark(self, act: str, n: int, name: str, **detail: Any) -> Mark:
        """Record an action or an observation with the current time."""
        mark = Mark(act, n, name, self.now_ns(), detail)
        self._put("mark", mark)
        return mark

    def told(self, told: WatchResponse) -> None:
        """Record a response of a watch."""
        self._put("told", told)

    def hold(self, hold: LockHold) -> None:
        """Record that a client no longer believes that it holds a lock."""
        self._put("hold", hold)

    def pod(self, pod: PodSeen) -> None:
        """Record a change of a pod according to the API."""
        self._put("pod", pod)

    def object(self, seen: ObjectSeen) -> None:
        """Record a change of an object of the application."""
        self._put("object", seen)

    def cache(self, seen: CacheSeen) -> None:
        """Record a step of a plain client's cache."""
        self._put("cache", seen)

    def process(self, process: ProcessSeen) -> None:
        """Record the start or end of a pod's process."""
        self._put("process", process)

    def node(self, node: NodeSeen) -> None:
        """Record a change in the observed state of a node."""
        self._put("node", node)

    def stamp(self, stamp: Stamp) -> None:
        """Record that a pod of a StatefulSet reported that it runs."""
        self._put("stamp", stamp)

    def stalled(self, stalled: Stalled) -> None:
        """Record that the load itself was stalled."""
        self._put("stalled", stalled)

    def _put(self, kind: str, record: _Record) -> None:
        # dataclasses.asdict is not used, because it copies deeply, and a listing of thousands of rows must not delay
        # the load.
        line: dict[str, Any] = {"t": kind}
        for name, default in _FIELDS[type(record)]:
            value = getattr(record, name)
            if name in _ALWAYS or (value is not None and value != default):
                line[name] = value
        if isinstance(record, Listing):
            line["rows"] = [
                (row.key, row.value, row.create_revision, row.mod_revision, row.version) for row in record.rows
            ]
        elif isinstance(record, WatchResponse) and record.changes:
            line["changes"] = [
                (c.key, c.value, c.create_revision, c.mod_revision, c.version, c.was, c.was_revision)
                for c in record.changes
            ]
        self._file.write(json.dumps(line, separators=(",", ":")) + "\n")

    def close(self) -> None:
        """Close the file."""
        self._file.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def load(path: Path, lines: Iterable[str] | None = None) -> History:
    """Read a history file.

    Args:
        lines: the lines of the file with their line ends, from a caller that shows the reading progress. By default
            they are read from ``path``.

    Raises:
        ConfigError: the file is not a history, has another format version, or is damaged before its last line; the
            message names the line.
    """
    if lines is None:
        try:
            # Only \n ends a line of a history: JSON texts may contain other characters that Python treats as line ends.
            with path.open(encoding="utf-8-sig", newline="\n") as file:
                return load(path, file)
        except (OSError, UnicodeDecodeError) as error:
            raise ConfigError(f"cannot read {path}: {error}") from error
    shared: dict[str, str] = {}
    numbered = enumerate(lines, start=1)
    _, first = next(numbered, (0, ""))
    if not first:
        raise ConfigError(f"{path} is empty, so it is not a history")
    history = History(_header(path, first))
    with uncollected():
        for number, line in numbered:
            if number > _LINES_MAX:
                raise ConfigError(f"{path}: more than {_LINES_MAX:,} lines, which are too many to check at once")
            try:
                _add(history, json.loads(line), shared)
            except (AttributeError, KeyError, TypeError, ValueError, RecursionError) as error:
                if not line.endswith("\n"):  # the writer was killed while it wrote the last line
                    history.torn = True
                    break
                raise ConfigError(f"{path}, line {number}: {error}") from error
    return history


def _header(path: Path, line: str) -> Header:
    try:
        raw = json.loads(line)
        if raw.pop("t") != "header":
            raise ValueError("the first line is not a header")
        if raw.get("format_version") != FORMAT_VERSION:
            raise ConfigError(
                f"{path}: this file has format version {raw.get('format_version')}, but this program reads "
                f"{FORMAT_VERSION}"
            )
        return Header(**raw)
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise ConfigError(f"{path} is not a history: {error}") from error


#: Python types that JSON may provide for a field, by the declared type of the field. All other fields are text.
_JSON: Final[Mapping[str, tuple[type, ...]]] = {
    "int": (int,),
    "bool": (bool,),
    "bool | None": (bool, NoneType),
    "str | None": (str, NoneType),
    "Mapping[str, Any]": (dict,),
}
#: Allowed types of each field, for each record type.
_TYPES: Final = {
    kind: {f.name: _JSON.get(str(f.type), (list,) if "[" in str(f.type) and "Literal" not in str(f.type) else (str,))
           for f in fields(kind)}
    for kind in _FIELDS
}  # fmt: skip
_ROW: Final = frozenset({(str, str, int, int, int)})
_CHANGE: Final = frozenset(
    (str, value, int, int, int, was, int) for value in (str, NoneType) for was in (str, NoneType)
)
_SEEN: Final = frozenset({(str, int, int, int)})
_COMPARE: Final = frozenset({(str, str, str), (str, str, int)})
_STEP: Final = frozenset((str,) * length for length in (2, 3, 4))
#: Times in ns and revisions are smaller than this, so later computations need not handle larger numbers.
_NUMBER_MAX: Final = 1 << 63
#: About half a day of load.
_LINES_MAX: Final = 10_000_000


def _add(history: History, raw: dict[str, Any], shared: dict[str, str]) -> None:
    """Add a record to the history. ``shared`` holds each text only once: one record writes a value and many others
    contain it, so this halves the memory use."""
    kind = raw.pop("t")
    if kind not in _PLACES:
        raise ValueError(f"a record of kind {kind!r}")
    of, where = _PLACES[kind]
    types = _TYPES[of]
    for name, value in raw.items():
        found = type(value)
        if found not in types.get(name, ()):
            raise ValueError(f"{name} is {value!r:.60}")
        if found is str:
            raw[name] = shared.setdefault(value, value)
        elif found is int and not -_NUMBER_MAX < value < _NUMBER_MAX:
            raise ValueError(f"{name} is too large")
    if kind == "op":
        _nested(raw, shared)
    elif kind == "listing":
        raw["rows"] = [ListedKey(*row) for row in _tuples(raw["rows"], _ROW, shared)]
    elif "changes" in raw:
        raw["changes"] = [Change(*change) for change in _tuples(raw["changes"], _CHANGE, shared)]
    getattr(history, where).append(of(**raw))


def _tuples(
    items: Iterable[Any], allowed: Container[tuple[type, ...]], shared: dict[str, str]
) -> list[tuple[Any, ...]]:
    """Convert each item to a tuple, whose element types must be in ``allowed``."""
    found = []
    for item in items:
        if tuple(map(type, item)) not in allowed:
            raise ValueError(f"{item!r:.60} is not allowed there")
        found.append(tuple([shared.setdefault(part, part) if type(part) is str else part for part in item]))
    return found


_KINDS: Final = frozenset(get_args(Kind))
_OUTCOMES: Final = frozenset(get_args(Outcome))


def _nested(raw: dict[str, Any], shared: dict[str, str]) -> None:
    """Check an operation and convert its lists to tuples."""
    if raw["kind"] not in _KINDS or raw["outcome"] not in _OUTCOMES:
        raise ValueError(f"an operation of kind {raw['kind']!r} and outcome {raw['outcome']!r}")
    if raw["return_ns"] < raw["call_ns"]:
        raise ValueError("an operation that ended before it started")
    for name, allowed in (("compares", _COMPARE), ("then", _STEP), ("otherwise", _STEP)):
        if name in raw:
            raw[name] = tuple(_tuples(raw[name], allowed, shared))
    if "results" in raw:
        raw["results"] = tuple(
            [None if item is None else _tuples((item,), _SEEN, shared)[0] for item in raw["results"]]
        )
