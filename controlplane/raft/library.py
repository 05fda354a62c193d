"""The Raft object of pysyncobj with replacements for some of its parts. ``engine`` derives from it.

The unmodified library loses acknowledged writes, unpickles the messages that it receives, and syncs nothing. Therefore
its log is replaced by ``storage.RaftJournal``, its links only pass messages on, its clock and random source are given,
and ``engine`` applies the entries.

Only this module and ``engine`` use the library's private names. Each name has a contract test in
tests/unit/raft/test_engine_contract.py, so an upgrade of the library that changes a name fails there first.

``make native`` does not compile these two modules, because a class that derives from a class of the library cannot be
compiled.
"""

from __future__ import annotations

import _socket
import logging
import socket
from collections.abc import Callable
from functools import partial
from operator import attrgetter
from types import FunctionType, MethodType
from typing import Any, Final

import pysyncobj.syncobj as library
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from controlplane.base.clock import Clock
from controlplane.base.errors import CorruptStateError
from controlplane.base.rand import Rand
from controlplane.raft.config import RaftConfig
from controlplane.raft.log import Entry
from controlplane.raft.storage import RaftJournal
from controlplane.raft.timeout_stretching import Timeouts
from controlplane.raft.types import RaftRole

#: First byte of a log entry that holds a batch of writes. The library defines the number.
COMMAND: Final = 0
#: A time later than any clock reaches, which still allows addition.
NEVER_S: Final = 1e18

# The library replaces this function with one that works only on Windows, for the whole process.
socket.inet_ntop = _socket.inet_ntop
# The library warns of truncation below the applied index on every resend. The journal never truncates matching entries.
logging.getLogger(library.__name__).addFilter(lambda record: "truncating already-applied" not in record.msg)


class Peer(int, Node):  # type: ignore[misc]
    """A member, as the library's node object. It is also an int, because the library keeps peers in sets and
    dictionaries, and looks them up thirty times for one write. An int has the same hash in every process, and needs no
    Python method to compute it."""

    def __init__(self, member_id: int) -> None:
        Node.__init__(self, f"{member_id:016x}", member_id=member_id)


class LibraryTransport(Transport):  # type: ignore[misc]
    """The library's transport. It passes every message of the library on to ``send``."""

    #: The library reads this attribute in each tick.
    ready = True

    def __init__(self) -> None:
        super().__init__(None, None, [])
        #: Receives the library's messages.
        self.send: Callable[[Peer, dict[str, Any]], None] = lambda node, message: None


class LibraryLog(list[Entry]):
    """The journal in the form that the library uses. It is a list of the entries, because the library reads them a
    dozen times in a tick, and list access needs no Python method. The journal's other methods are attributes."""

    def __init__(self, journal: RaftJournal) -> None:
        super().__init__(journal.entries)
        journal.entries = self
        for name in (
            "add", "clear", "deleteEntriesFrom", "deleteEntriesTo", "setRaftCommitIndex", "getRaftCommitIndex",
            "setCurrentTerm", "getCurrentTerm", "getVotedForNodeId", "onOneSecondTimer", "_destroy",
        ):  # fmt: skip
            setattr(self, name, getattr(journal, name))


class NoSerializer:
    """Replaces the library's serializer of dumps. It never makes a dump. When a dump should be sent, it tells the
    engine."""

    def __init__(self, peer_is_behind: Callable[[Peer], None]) -> None:
        self._peer_is_behind = peer_is_behind

    def getTransmissionData(self, node: Peer) -> None:  # noqa: N802
        self._peer_is_behind(node)

    def cancelTransmisstion(self, _node: Peer) -> None:  # noqa: N802
        return None


class NoPoller:
    """Replaces the library's socket poller, because the library has no sockets here."""

    #: A built-in that accepts the timeout and does nothing, so that no Python method is called.
    poll = staticmethod(float)


class _NoPickle:
    """Replaces the pickle module within the library, and refuses every use."""

    def __getattr__(self, name: str) -> Any:
        raise CorruptStateError(f"the engine called pickle.{name}, which is not allowed")


def give_methods_of_its_own(replica: library.SyncObj, log: LibraryLog, clock: Clock, rand: Rand) -> Callable[..., None]:
    """Give a replica its own copies of the library's methods, which use this replica's log, clock and random source,
    and no pickle. Returns the copy of the constructor.

    The library looks up these objects in its module, which all replicas of the process share. Other replicas may run in
    other threads, with other clocks.
    """
    sees = vars(library) | {
        "createJournal": lambda _file: log,
        "createPoller": lambda _type: NoPoller(),
        "PIPE_NOTIFIER_ENABLED": False,
        "monotonicTime": clock.monotonic,
        "random": rand,
        "pickle": _NoPickle(),
    }

    def copy(method: FunctionType) -> MethodType:
        return MethodType(
            FunctionType(method.__code__, sees, method.__name__, method.__defaults__, method.__closure__), replica
        )

    for name, method in vars(library.SyncObj).items():
        if isinstance(method, FunctionType) and getattr(type(replica), name) is method:
            setattr(replica, name, copy(method))
    return copy(library.SyncObj.__init__)


def configuration(c: RaftConfig) -> Any:
    """The library's configuration. It sets every field, so that a changed default in an upgrade has no effect."""
    return library.SyncObjConf(
        password=None,
        autoTick=False,
        autoTickPeriod=c.heartbeat_ms / 1000,
        commandsQueueSize=16,
        raftMinTimeout=c.election_min_ms / 1000,
        raftMaxTimeout=c.election_max_ms / 1000,
        appendEntriesPeriod=c.heartbeat_ms / 1000,
        connectionTimeout=NEVER_S,
        connectionRetryTime=NEVER_S,
        leaderFallbackTimeout=c.step_down_ms / 1000,
        appendEntriesUseBatch=False,
        appendEntriesBatchSizeBytes=c.append_bytes,
        bindAddress=None,
        preferredAddrType="ipv4",
        sendBufferSize=1,
        recvBufferSize=1,
        dnsCacheTime=0,
        dnsFailCacheTime=0,
        logCompactionMinEntries=1 << 62,
        logCompactionMinTime=NEVER_S,
        logCompactionSplit=False,
        logCompactionBatchSize=1,
        commandsWaitLeader=False,
        fullDumpFile=None,
        journalFile=None,
        bindRetryTime=1.0,
        maxBindRetries=1,
        onReady=None,
        onStateChanged=None,
        dynamicMembershipChange=False,
        pollerType="auto",
        useFork=False,
        serializer=None,
        serializeChecker=None,
        deserializer=None,
        onCodeVersionChanged=None,
        tcp_keepalive=None,
    )


def _stretch(settings: Any, c: RaftConfig, factor: float) -> None:
    """Multiply the timeouts in the library's configuration, which the library reads at each use."""
    settings.raftMinTimeout = factor * c.election_min_ms / 1000
    settings.raftMaxTimeout = factor * c.election_max_ms / 1000
    settings.leaderFallbackTimeout = factor * c.step_down_ms / 1000


#: Roles, by the library's numbers.
_ROLES: Final = (RaftRole.FOLLOWER, RaftRole.CANDIDATE, RaftRole.LEADER)


def field(name: str) -> Any:
    """Define a property for an attribute of one of the object's parts, or for a private attribute of the library. The
    getter is a C function because one write reads these properties more than a hundred times."""
    return property(attrgetter(name), lambda self, value: setattr(self, name, value))


class LibraryRaft(library.SyncObj):  # type: ignore[misc]
    """The library's Raft object with names for its private state. ``engine`` adds elections and replication, which use
    these names."""

    term: int = field("_SyncObj__raftCurrentTerm")
    commit_index: int = field("_SyncObj__raftCommitIndex")
    applied_index: int = field("_SyncObj__raftLastApplied")
    #: Monotonic seconds.
    election_deadline: float = field("_SyncObj__raftElectionDeadline")
    #: The leader has asked this replica to stand for election, to hand leadership over.
    asked_to_stand: bool = field("_SyncObj__transferInProgress")
    #: Monotonic time at which the leader must next send to its followers.
    next_append_at: float = field("_SyncObj__newAppendEntriesTime")
    #: Other members that have a link to this replica.
    reachable: set[Peer] = field("_SyncObj__connectedNodes")
    #: The leader of this term, if one was heard.
    leader_node: Peer | None = field("_SyncObj__raftLeader")
    #: Index of the oldest entry kept, and of the newest.
    first_index: int = field("_journal.first_index")
    last_index: int = field("_journal.last_index")

    def __init__(self, config: RaftConfig, member_id: int, journal: RaftJournal, clock: Clock, rand: Rand) -> None:
        self._journal = journal
        self._clock = clock
        self._links = LibraryTransport()
        self.role = RaftRole.FOLLOWER
        #: Whether this replica believes that it leads. Another replica may already have been elected, so this alone
        #: must not justify any answer.
        self.is_leader = False
        #: The term in which this replica leads, or None if it does not lead.
        self.leading_term: int | None = None
        #: Term of the entry at an index; None when it is not (or no longer) in the log.
        self.term_at: Callable[[int], int | None] = journal.term_at
        self._log = LibraryLog(journal)
        begin = give_methods_of_its_own(self, self._log, clock, rand)
        settings = configuration(config)
        self.timeouts = Timeouts(config.election_min_ms / 1000, partial(_stretch, settings, config))
        begin(Peer(member_id), [], settings, nodeClass=Peer, transport=self._links)

    def __dir__(self) -> list[str]:
        """Return no names. The library searches all names of an object for replicated methods, which this class does
        not have. The search would call every getter on an object that is not fully constructed."""
        return []

    def _SyncObj__setState(self, state: int) -> None:  # noqa: N802
        """Follow a change of role. The library changes its role only through this method."""
        self._SyncObj__raftState = state
        self.role = _ROLES[state]
        self.is_leader = self.role is RaftRole.LEADER
        self.leading_term = self.term if self.is_leader else None

    # -- names for the library's state -------------------------------------------------------------------------

    def forget_leader(self) -> None:
        self.leader_node = None

    def set_commit(self, index: int) -> None:
        self.commit_index = index
        self._journal.setRaftCommitIndex(index)

    # -- peers -------------------------------------------------------------------------------------------------

    def match_index_of(self, node: Peer) -> int:
        """Index up to which the peer's log is known to equal the leader's."""
        return int(self._SyncObj__raftMatchIndex.get(node, 0))

    def answered_at(self, node: Peer) -> float | None:
        at: float | None = self._SyncObj__lastResponseTime.get(node)
        return at

    def note_answer(self, node: Peer) -> None:
        self._SyncObj__lastResponseTime[node] = self._clock.monotonic()

    def extend_deadline(self, seconds: float, until: float) -> None:
        """Move the time of every peer's last answer forward by ``seconds``, but not past ``until``."""
        answered = self._SyncObj__lastResponseTime
        for node, at in answered.items():
            answered[node] = max(at, min(at + seconds, until))

    def reachable_voters(self) -> list[Peer]:
        return [node for node in self._SyncObj__otherNodes if node in self.reachable]

    def next_index_of(self, node: Peer) -> int:
        """Index of the next log entry that the leader sends to the peer."""
        return int(self._SyncObj__raftNextIndex[node])

    def continue_at(self, node: Peer, next_index: int) -> None:
        """Continue sending the log to the peer at ``next_index``."""
        self._SyncObj__raftNextIndex[node] = next_index

    def matches(self, node: Peer, index: int) -> None:
        """Record that the follower's log equals the leader's up to ``index``."""
        match = self._SyncObj__raftMatchIndex
        match[node] = max(match[node], index)
        self._SyncObj__raftNextIndex[node] = match[node] + 1

    def note_match(self, node: Peer, index: int) -> None:
        """Record that the follower has acknowledged the log up to ``index`` just now."""
        match = self._SyncObj__raftMatchIndex
        match[node] = max(match[node], index)
        self._SyncObj__lastResponseTime[node] = self._clock.monotonic()

    def add_progress(self, node: Peer, next_index: int) -> None:
        """Start tracking a new peer's replication progress."""
        self._SyncObj__raftNextIndex[node] = next_index
        self._SyncObj__raftMatchIndex[node] = 0
        self._SyncObj__lastResponseTime[node] = self._clock.monotonic()

    def forget(self, node: Peer) -> None:
        for by_node in (self._SyncObj__raftNextIndex, self._SyncObj__raftMatchIndex, self._SyncObj__lastResponseTime):
            by_node.pop(node, None)

    def set_peers(self, *, voters: list[Peer], fed: list[Peer], connected: list[Peer]) -> None:
        """Set the library's peers: those that count towards a majority, those that only receive the log, and those that
        are reachable."""
        self._SyncObj__otherNodes = set(voters)
        self._SyncObj__readonlyNodes = set(fed)
        self.reachable = set(connected)

    # -- input to the library ----------------------------------------------------------------------------------

    def deliver(self, node: Peer, message: dict[str, Any]) -> None:
        """Pass a peer's message to the library, as a dict. The library's handler can neither truncate matching entries
        nor lower the commit index."""
        before = self.commit_index
        self._links._onMessageReceived(node, message)
        self._journal.handler_ended()
        if self.commit_index < before:
            # The library lowers the commit index to the last entry that this message verified. Committed entries must
            # stay committed.
            self.set_commit(before)

    def enter(self, term: int) -> None:
        """Become a follower in this later term."""
        self._SyncObj__setCurrentTerm(term, None)
        self._SyncObj__setState(0)
        self.forget_leader()
