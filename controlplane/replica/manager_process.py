"""Starts, watches and restarts the manager process of this replica, and answers its calls.

The manager reports at least twice a second. If there is no report for ``HUNG_S``, the manager hangs, and the leader
appoints the manager of another replica. A manager in an endless loop is killed and started again at once. One that is
blocked or suspended may continue later, so it is killed that early only if the leader finds no other manager.
A silent manager that works, but gets little processor time, is only slow. It keeps its appointment for longer.

A manager whose event loop runs but does no work says so itself, and exits (``manager.watchdog``).
"""

from __future__ import annotations

import asyncio
import logging
import mmap
import os
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any, Final

import psutil
from google.protobuf import message_factory
from google.protobuf.message import Message
from google.protobuf.wrappers_pb2 import BytesValue, StringValue
from prometheus_client import Counter, Gauge

from controlplane.api.flow.control import FlowControl
from controlplane.api.nodes.running import AgentCalls
from controlplane.api.request import CONTROL_PLANE
from controlplane.api.server import ApiServer
from controlplane.api.stored.listing import Page
from controlplane.base.clock import Clock, wait_event
from controlplane.base.event_loop.cancellation import keep_cancellation, shielded
from controlplane.base.event_loop.work_marks import EXIT_OUT_OF_MEMORY, EXIT_STALLED, MARK_BYTES, read_mark
from controlplane.base.timing.backoff import Backoff
from controlplane.client.socket_client import encode_error
from controlplane.kube.kinds import KindInfo
from controlplane.kube.users import Attributes
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.internal.v1 import manager_pb2
from controlplane.pb.quarterdeck.v1 import api_pb2, node_pb2, operator_pb2
from controlplane.replica.changes import ChangeReader
from controlplane.replica.manager_link import LOOK_S_MAX, LastFailure, ManagerLink
from controlplane.transport.socket_calls import Responder, StreamMethod, UnaryMethod

__all__ = ["ManagerProcess", "resource_methods", "watch_method"]

log = logging.getLogger("quarterdeck.manager")

#: A silent manager is in an endless loop if it goes on for this much processor time, at this share of a core or more.
#: With a smaller share, its silence may be one ordinary step, so it may use as much time as a quick manager.
_SPIN_S: Final = 0.25
_SPIN_SHARE: Final = 1 / 3
_SPIN_S_MAX: Final = 3.0
#: A slow manager keeps its appointment for this long without a report.
_SLOW_S_MAX: Final = 30.0
#: The most processor time for a start.
_START_S_MAX: Final = 20.0
#: A silent manager that does not use the processor is killed after this time.
_IDLE_S_MAX: Final = 60.0
_LOOK_S: Final = 0.25
#: A silent manager without a substitute is killed when it was in one of these states at this many looks in a row. A
#: process that waits for a processor, a disk or a debugger has other states.
_DORMANT: Final = (psutil.STATUS_SLEEPING, psutil.STATUS_STOPPED)
_DORMANT_LOOKS: Final = 6
#: A folder in memory, so that a manager can start even if the disk is full.
_MEMORY: Final = "/dev/shm"  # noqa: S108 - the file there has no name
_RESTART_S_MIN: Final = 0.1
_RESTART_S_MAX: Final = 10.0
#: After running for this long, a manager did not fail at its start. So the next restart uses the shortest pause again.
_STEADY_S: Final = 30.0
#: Reasons for an end that the marked object may have caused.
_OBJECTS_FAULT: Final = frozenset({"hung", "out_of_memory", "crashed"})
#: The changes of objects that a manager may execute at once while the event loop lags, and likewise its other writes.
#: The store answers them together, so their next steps all fall into one iteration. Without lag there is no limit,
#: because a slow webhook would use it up.
_LAGGING_WRITES_MAX: Final = 32
_AGENT: Final = node_pb2.DESCRIPTOR.services_by_name["Agent"]

_UP: Final = Gauge("quarterdeck_manager_up", "1 if this replica's manager process reports to it.")
_STARTS: Final = Counter("quarterdeck_manager_starts_total", "Starts of this replica's manager process.")
_ENDS: Final = Counter("quarterdeck_manager_ends_total", "Ends of this replica's manager process.", ["reason"])


class ManagerProcess(ManagerLink):
    """The manager process of one replica. Keep :meth:`run` running.

    Args:
        options: flags of ``python -m controlplane.manager``, without those that this class adds.
        api: answers the manager's requests.
        kinds: returns the kinds that this replica serves, after checking the stored definitions.
        agents: sends calls to node agents.
        changes: answers the requests of a standby.
        cluster_id, authorities, stands_by: see ManagerLink.
        read_extension: returns the document at a path of an extension API server.
        connected: returns the nodes whose agents are connected.
    """

    def __init__(
        self,
        options: Sequence[str],
        api: ApiServer,
        kinds: Callable[[], Awaitable[Sequence[KindInfo]]],
        agents: AgentCalls,
        *,
        cluster_id: Callable[[], str],
        authorities: Callable[[], bytes],
        read_extension: Callable[[str], Awaitable[bytes]],
        clock: Clock,
        changes: ChangeReader | None = None,
        stands_by: Callable[[], bool] = lambda: False,
        connected: Callable[[], Sequence[str]] = list,
    ) -> None:
        super().__init__(cluster_id=cluster_id, authorities=authorities, clock=clock, stands_by=stands_by)
        self._changes = changes
        self._connected = connected
        self._read_extension = read_extension
        self._options = options
        self._api = api
        self._kinds = kinds
        self._agents = agents
        #: The pid of the process, or 0 if there is none.
        self.pid = 0
        self._wanted = asyncio.Event()
        #: Whether a process has ended, or could not be started.
        self._has_ended = False
        self._last_failure = LastFailure(clock)

    def describe(self, status: operator_pb2.StatusResponse) -> None:
        """Add the state of the manager to the replica's status."""
        if self.is_working:
            status.manager = "working"
        elif self.healthy:
            status.manager = "starting" if self.appointment else "waiting"
        else:
            status.manager = "down" if self._has_ended or self._silence is not None else "starting"
        status.manager_pid = self.pid
        self._last_failure.add_to(status)

    # -- interface for the leader ------------------------------------------------------------------------------------

    def start_now(self) -> None:
        """Start the process at once, even if its start was delayed or a silent process must be killed first."""
        self._wanted.set()

    # -- the process -------------------------------------------------------------------------------------------------

    async def run(self, *, delay_s: float = 0.0) -> None:
        """Keep a manager process running until cancelled.

        Args:
            delay_s: delay of each start, unless :meth:`start_now` is called. A start takes a second of processor time,
                which would slow down the manager that takes over.
        """
        backoff = Backoff(base_s=_RESTART_S_MIN, cap_s=_RESTART_S_MAX)
        while True:
            await wait_event(self._wanted, self._clock, delay_s)
            started_s = self._clock.monotonic()
            try:
                with keep_cancellation():
                    reason = await self._run_once()
            except Exception:  # the replica works without a manager; memory or threads may be short
                log.exception("event=manager_not_started")
                reason = "failed"
                self._note_end("")
            self._wanted.clear()
            _ENDS.labels(reason.split()[0]).inc()
            if self._clock.monotonic() - started_s >= _STEADY_S:
                backoff.reset()
            pause_s = backoff.next_s()
            log.warning("event=manager_ended reason=%s restart_s=%g", reason, pause_s + delay_s)
            await self._clock.sleep(pause_s)

    async def _run_once(self) -> str:
        """Run one process until it ends, and return the reason."""
        ours, theirs = socket.socketpair()
        folder = _MEMORY if os.access(_MEMORY, os.W_OK) else None
        with ours, tempfile.TemporaryFile(dir=folder) as marks:
            marks.write(bytes(MARK_BYTES))  # allocate the file now: a full disk must not end the manager later
            marks.flush()
            descriptors = [theirs.fileno(), marks.fileno()]
            command = [
                *(sys.executable, "-m", "controlplane.manager", *self._options, "--replica-pid", str(os.getpid())),
                *("--socket", str(descriptors[0]), "--marks", str(descriptors[1])),
            ]
            with theirs:
                process = subprocess.Popen(  # noqa: ASYNC220 - returns once the program is loaded
                    command, pass_fds=descriptors, stdin=subprocess.DEVNULL
                )
            with mmap.mmap(marks.fileno(), MARK_BYTES) as memory:
                return await self._watch_process(process, ours, memory)

    async def _watch_process(self, process: subprocess.Popen[bytes], ours: socket.socket, memory: mmap.mmap) -> str:
        _STARTS.inc()
        log.info("event=manager_started pid=%d", process.pid)
        self.pid, self.stalled = process.pid, ""
        killed_before = _out_of_memory_kills()
        methods = {**self.methods(), "Report": _method(manager_pb2.ManagerReport, self.report)}
        connection = Responder(methods, {"Watch": watch_method(self._api)}, encode_error)
        hangs = False
        try:
            await asyncio.get_running_loop().create_connection(lambda: connection, sock=ours)
            hangs = await self._until_end(process.pid, connection.closed)
        finally:
            process.kill()
            connection.close()
            if hangs:  # let another manager take over now, because a process that waits for a disk may take long to end
                self._last_failure.note("its process was blocked, suspended or in an endless loop")
                self._note_end(read_mark(memory))
            with keep_cancellation():
                code = await shielded(asyncio.to_thread(process.wait))
            reason = _reason(code, hangs=hangs, out_of_memory=_out_of_memory_kills() > killed_before)
            if not hangs:  # set this only now, because the leader then asks for the object
                if reason == "stalled" or (self.appointment and reason != "killed"):
                    self._last_failure.note(self.stalled or f"its process ended ({reason})")
                self._note_end(read_mark(memory) if reason in _OBJECTS_FAULT else "")
        return f"{reason} object={self.ended_on}" if self.ended_on else reason

    async def _until_end(self, pid: int, closed: asyncio.Event) -> bool:
        """Return False when the process has closed its connection, or True when it hangs and must be killed."""
        used_s = 0.0
        worked_before_s = 0.0
        idle_since_s = self._clock.monotonic()
        progress_s = idle_since_s
        dormant_looks = 0
        pause_s = _LOOK_S
        while not await wait_event(closed, self._clock, pause_s):
            now_s = self._clock.monotonic()
            is_needed = self._wanted.is_set()
            self._wanted.clear()
            has_reported = self._silence is not None
            if has_reported and (left_s := self._hung_s() - self._silent_s()) > 0:
                used_s = _processor_s(pid)
                idle_since_s = now_s
                dormant_looks = 0
                pause_s = min(LOOK_S_MAX, max(_LOOK_S, left_s - 2 * _LOOK_S))
                continue
            pause_s = _LOOK_S
            state = _state(pid)
            worked_s = _processor_s(pid) - used_s
            idle_s = now_s - idle_since_s
            dormant_looks = dormant_looks + 1 if state in _DORMANT and has_reported else 0
            if state in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP):
                idle_since_s = now_s
            if has_reported and worked_s >= min(_SPIN_S_MAX, max(_SPIN_S, _SPIN_SHARE * idle_s)):
                return True
            is_slow = state == psutil.STATUS_RUNNING and worked_s > 0
            if not is_slow or self._silent_s() >= _SLOW_S_MAX:
                self._set_healthy(False)
            if is_slow and worked_before_s < worked_s < _START_S_MAX:
                progress_s = now_s
            worked_before_s = worked_s
            if now_s - max(idle_since_s, progress_s) >= _IDLE_S_MAX or (is_needed and dormant_looks >= _DORMANT_LOOKS):
                return True
        return False

    def _note_end(self, worked_on: str) -> None:
        if not self.stalled:  # otherwise, the last report has named the object
            self.ended_on, self.ended_in = worked_on, self.appointment
        self._has_ended = True
        self._silence, self._reporting, self._appointment, self.pid = None, False, None, 0
        self._set_healthy(False)

    def _set_healthy(self, healthy: bool) -> None:
        super()._set_healthy(healthy)
        _UP.set(healthy)

    # -- calls of the manager ----------------------------------------------------------------------------------------

    def methods(self) -> dict[str, UnaryMethod]:
        """The methods that any manager can call, besides its reports and watches."""
        methods = {
            **resource_methods(self._api),
            "Kinds": _method(api_pb2.KindsRequest, self._serve_kinds),
            "AskAgent": _method(manager_pb2.AgentCall, self._ask_agent),
            "ReadExtension": _method(StringValue, self._serve_extension),
            "ConnectedNodes": _method(StringValue, self._serve_connected),
        }
        if self._changes is not None:
            methods["Changes"] = _method(manager_pb2.ChangesRequest, self._changes.read)
        return methods

    async def _serve_kinds(self, _request: api_pb2.KindsRequest) -> api_pb2.KindsResponse:
        found = await self._kinds()
        return api_pb2.KindsResponse(
            kinds=[
                api_pb2.Kind(api_version=k.api_version, kind=k.kind, resource=k.resource, namespaced=k.namespaced)
                for k in found
            ]
        )

    async def _serve_extension(self, path: StringValue) -> BytesValue:
        return BytesValue(value=await self._read_extension(path.value))

    async def _serve_connected(self, _request: StringValue) -> StringValue:
        return StringValue(value=" ".join(self._connected()))

    async def _ask_agent(self, call: manager_pb2.AgentCall) -> Message:
        node: Node = (await self._api.stored(api_pb2.GetRequest(resource="nodes", name=call.node))).message()
        request = message_factory.GetMessageClass(_AGENT.methods_by_name[call.method].input_type)
        answer: Message = await self._agents.ask(
            node, call.method, request.FromString(call.request), timeout_s=call.timeout_ms / 1000
        )
        return answer


def resource_methods(api: ApiServer) -> dict[str, UnaryMethod]:
    """Return the methods of the resource API that a manager can call. Objects are sent from their records."""
    pb = api_pb2
    # Changes, such as a node's condition or an endpoint, do not wait behind the hundreds of pods of a rollout.
    write = partial(_write, api.flow, asyncio.Semaphore(_LAGGING_WRITES_MAX))
    change = partial(_write, api.flow, asyncio.Semaphore(_LAGGING_WRITES_MAX))
    return {
        "Get": _method(pb.GetRequest, api.stored),
        "List": _method(pb.ListRequest, api.page),
        "Create": write("create", pb.CreateRequest, api.created),
        "Update": change("update", pb.UpdateRequest, api.updated),
        "UpdateStatus": change("update_status", pb.UpdateRequest, api.status_updated),
        "Patch": change("patch", pb.PatchRequest, api.patched),
        "Apply": change("apply", pb.ApplyRequest, api.apply),
        "Delete": write("delete", pb.DeleteRequest, api.deleted),
        "Bind": write("bind", pb.BindRequest, api.bind),
        "Evict": write("evict", pb.EvictRequest, api.evicted),
        "Usage": _method(pb.UsageRequest, api.running.usage),
    }


def watch_method(api: ApiServer) -> StreamMethod:
    """Return the method with which a manager opens watches."""
    return lambda payload: api.watch_bytes(api_pb2.WatchRequest.FromString(payload))


def _method(request: type[Any], answer: Callable[[Any], Awaitable[Any]]) -> UnaryMethod:
    async def method(payload: bytes) -> bytes:
        result: Page | Message = await answer(request.FromString(payload))
        return await result.serialized() if isinstance(result, Page) else result.SerializeToString()

    return method


def _write(
    flow: FlowControl, slots: asyncio.Semaphore, verb: str, request: type[Any], answer: Callable[[Any], Awaitable[Any]]
) -> UnaryMethod:
    """A method that takes turns with the requests of clients, because a manager sends hundreds of them at once."""
    method = _method(request, answer)
    operation = Attributes(verb, resource="objects")

    async def write(payload: bytes) -> bytes:
        async with slots if flow.capacity.is_lagging else nullcontext():
            await flow.pace(flow.classify(CONTROL_PLANE.user, operation))
            return await method(payload)

    return write


def _reason(code: int, *, hangs: bool, out_of_memory: bool) -> str:
    """Return why a manager process has ended. The value is a metric's label, so there are only few different ones."""
    if hangs:
        return "hung"
    if code == EXIT_STALLED:
        return "stalled"
    if code == EXIT_OUT_OF_MEMORY or (code == -signal.SIGKILL and out_of_memory):
        return "out_of_memory"
    if code in (-signal.SIGKILL, -signal.SIGTERM):
        return "killed"
    return "crashed" if code < 0 else "failed"


def _out_of_memory_kills() -> int:
    """Return how many processes the kernel has killed for lack of memory since the machine started. 0 if this is not
    known."""
    try:
        lines = Path("/proc/vmstat").read_text().splitlines()
    except OSError:
        return 0
    return next((int(line.split()[1]) for line in lines if line.startswith("oom_kill ")), 0)


def _processor_s(pid: int) -> float:
    """Return the processor time that a process has used. psutil would need three times as long."""
    try:
        with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
            after_name = file.read(1024).rpartition(b")")[2].split()
    except OSError:
        return 0.0
    user, system = after_name[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def _state(pid: int) -> str:
    """Return the state of a process as psutil names it. Empty if the process is gone."""
    try:
        return psutil.Process(pid).status()
    except psutil.Error:
        return ""
