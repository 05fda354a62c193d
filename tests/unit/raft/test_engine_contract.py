"""The names inside pysyncobj that the engine depends on. If an upgrade of the library moves one, these tests fail
first."""

from __future__ import annotations

import inspect
import re
import socket
from typing import Any

import pysyncobj
import pysyncobj.syncobj as library
import pytest
from pysyncobj.transport import Transport
from pysyncobj.version import VERSION

from controlplane.base.clock import ManualClock
from controlplane.base.errors import CorruptStateError
from controlplane.base.rand import SeededRand
from controlplane.raft.config import RaftConfig
from controlplane.raft.engine import Engine
from controlplane.raft.library import LibraryLog, configuration
from controlplane.raft.types import RaftRole
from tests.unit.raft.memory import memory_journal

CLOCK = ManualClock()


def engine(peers: tuple[int, ...] = (2, 3)) -> Engine:
    return Engine(
        config=RaftConfig(),
        member_id=1,
        peer_ids=peers,
        journal=memory_journal(),
        clock=CLOCK,
        rand=SeededRand(1),
        apply=lambda index, term, data: None,
        applied_index=0,
    )


def test_the_library_has_the_reviewed_version() -> None:
    assert VERSION == "0.3.17"
    assert pysyncobj.SyncObj is library.SyncObj


@pytest.mark.parametrize(
    "name", ["monotonicTime", "random", "createJournal", "createPoller", "pickle", "PIPE_NOTIFIER_ENABLED"]
)
def test_a_replaced_global_exists_in_the_library_and_is_used_there(name: str) -> None:
    assert hasattr(library, name)
    assert name in inspect.getsource(library.SyncObj)


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("_SyncObj__raftState", int),
        ("_SyncObj__raftCurrentTerm", int),
        ("_SyncObj__raftCommitIndex", int),
        ("_SyncObj__raftLastApplied", int),
        ("_SyncObj__raftElectionDeadline", float),
        ("_SyncObj__newAppendEntriesTime", (int, float)),
        ("_SyncObj__raftNextIndex", dict),
        ("_SyncObj__raftMatchIndex", dict),
        ("_SyncObj__lastResponseTime", dict),
        ("_SyncObj__connectedNodes", set),
        ("_SyncObj__otherNodes", set),
        ("_SyncObj__readonlyNodes", set),
        ("_SyncObj__transferInProgress", bool),
    ],
)
def test_private_name_exists_with_its_type(name: str, kind: Any) -> None:
    assert isinstance(getattr(engine(), name), kind)


@pytest.mark.parametrize("name", ["_SyncObj__raftLeader", "_SyncObj__serializer"])
def test_private_name_exists(name: str) -> None:
    assert hasattr(engine(), name)


@pytest.mark.parametrize("name", ["_onNodeConnected", "_onNodeDisconnected", "_onMessageReceived"])
def test_a_private_method_of_a_transport_calls_its_callback(name: str) -> None:
    transport, calls = Transport(None, None, []), []
    getattr(transport, f"setOn{name.removeprefix('_on')}Callback")(lambda *arguments: calls.append(arguments))
    arguments = ("node", "message") if name == "_onMessageReceived" else ("node",)
    getattr(transport, name)(*arguments)
    assert calls == [arguments]


def test_roles_are_numbered_as_expected() -> None:
    states = library._RAFT_STATE
    assert (states.FOLLOWER, states.CANDIDATE, states.LEADER) == (0, 1, 2)


def test_command_types_are_numbered_as_expected() -> None:
    types = library._COMMAND_TYPE
    assert (types.REGULAR, types.NO_OP) == (0, 1)


@pytest.mark.parametrize(
    "method",
    [
        "_onTick",
        "_checkCommandsToApply",
        "_SyncObj__tryLogCompaction",
        "_SyncObj__sendAppendEntries",
        "transferLeadership",
        "_SyncObj__applyLogEntries",
        "_SyncObj__setCurrentTerm",
        "_SyncObj__setState",
    ],
)
def test_method_exists(method: str) -> None:
    assert callable(getattr(library.SyncObj, method))


def test_a_tick_that_applies_entries_sends_appends_at_once() -> None:
    source = inspect.getsource(library.SyncObj._onTick)
    assert "needSendAppendEntries = self.__applyLogEntries()" in source
    assert "if monotonicTime() > self.__newAppendEntriesTime or needSendAppendEntries:" in source


def test_a_tick_commits_before_it_takes_commands_and_uses_only_known_journal_methods() -> None:
    source = inspect.getsource(library.SyncObj._onTick)
    assert source.index("setRaftCommitIndex") < source.index("self._checkCommandsToApply()")
    journal = set(re.findall(r"self\.__raftLog\.(\w+)", inspect.getsource(library.SyncObj)))
    assert journal <= vars(LibraryLog(memory_journal())).keys()


def test_read_only_nodes_get_the_log_but_do_not_count_towards_the_quorum() -> None:
    source = inspect.getsource(library.SyncObj)
    assert "for node in self.__otherNodes | self.__readonlyNodes:" in source, "fed, both when sending and when elected"
    assert source.count("> (len(self.__otherNodes) + 1) / 2") == 2, "votes: of the others, and our own"
    assert source.count("<= (len(self.__otherNodes) + 1) / 2") == 2, "commits and the answers that keep a leader"


def test_an_election_starts_when_the_deadline_has_passed_and_a_peer_is_connected() -> None:
    source = inspect.getsource(library.SyncObj._onTick)
    assert "self.__raftElectionDeadline < monotonicTime() and self.__connectedToAnyone()" in source


def test_the_library_ignores_commands_of_our_membership_kind() -> None:
    assert library._COMMAND_TYPE.MEMBERSHIP == 2
    assert configuration(RaftConfig()).dynamicMembershipChange is False


def test_entries_are_applied_only_in_the_overridden_method() -> None:
    assert inspect.getsource(library.SyncObj).count("self.__doApplyCommand(") == 1
    assert "self.__doApplyCommand(" in inspect.getsource(library.SyncObj._SyncObj__applyLogEntries)


def test_the_role_changes_only_in_the_overridden_method() -> None:
    source = inspect.getsource(library.SyncObj)
    assert source.count("self.__raftState = ") == 2, "when it is made, and in __setState"
    assert "self.__raftState = " in inspect.getsource(library.SyncObj._SyncObj__setState)
    assert (engine().role, engine().is_leader) == (RaftRole.FOLLOWER, False)


def test_every_field_of_the_configuration_is_set_explicitly() -> None:
    ours = set(inspect.getsource(configuration).replace("=", " = ").split())
    missing = [name for name in vars(library.SyncObjConf()) if name not in ours]
    assert missing == []


def test_the_library_cannot_reach_pickle() -> None:
    with pytest.raises(CorruptStateError, match="pickle"):
        engine()._SyncObj__parseChangeClusterRequest(b"\x02cos\nsystem\n(S'true'\ntR.")


def test_an_engine_opens_no_pipe_and_starts_no_thread() -> None:
    import threading

    before = set(threading.enumerate())  # threads of earlier tests, some of which may end meanwhile
    assert not hasattr(engine(), "_SyncObj__pipeNotifier")
    assert set(threading.enumerate()) <= before


def test_importing_the_library_leaves_inet_ntop_working() -> None:
    """Regression: in a process with a replica, psutil and DNS answers failed with a TypeError."""
    assert socket.inet_ntop(socket.AF_INET, bytes([127, 0, 0, 1])) == "127.0.0.1"
