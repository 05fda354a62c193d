"""An operator on a test's cluster: starts and restarts it, and tells when it has finished its work."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.testing.kubeconfig import kubeconfig_text
from controlplane.testing.operators.compare import label_of
from controlplane.testing.operators.fields import IgnoreRules
from controlplane.testing.operators.manifests import Manifest
from controlplane.testing.operators.pod import OperatorPod, OperatorSandbox
from controlplane.testing.operators.process import OperatorProcess
from controlplane.testing.operators.recorder import StoreRecorder
from controlplane.testing.operators.records import Discrepancy, ObjectName, OperatorCall, StepState, TimelineMark
from controlplane.testing.operators.records import DiscrepancyRank as Rank
from controlplane.testing.operators.relay import OperatorRelay
from controlplane.testing.operators.user import ScenarioUser
from controlplane.testing.site import InProcessCluster

__all__ = ["REST_S", "OperatorRig"]

#: An operator that never pauses this long between its changes is not quiet.
REST_S: Final = 1.5
_POLL_S: Final = 0.1
#: After this time without progress, a trial needs a processor only if the operator computes.
_WORKING_S: Final = 0.25
#: Time limit from the start of an operator to its first request for a resource.
_START_S: Final = 120.0
#: Time limit from there until it listens on the ports of its webhooks.
_WEBHOOKS_S: Final = 45.0
#: Time limits for an operator to open its watches again, and for work that shows only as use of a processor.
_WATCHES_S: Final = 15.0
_BUSY_S: Final = 45.0
#: After this silence with a wrong state, the trial probably only waits.
_IDLE_S: Final = 4.0
#: A request shows progress only the first few times in a step. After that it is probably made by a timer.
_NEW_WRITES: Final = 5
#: After this time without progress, a request that changes nothing new comes from a timer, such as a periodic resync.
_TIMER_S: Final = 10.0
#: A step is given up after this many changes of one object, after this time without a rest, or when it has taken this
#: much longer than the patience.
_REWRITES_MAX: Final = 160
_RESTLESS_S: Final = 45.0
_STEP_S: Final = 120.0
_RESTLESS_CHANGES: Final = 20
#: Writes that fail or change nothing count as changes only at this rate, which no timer has.
_FUTILE_A_SECOND: Final = 25
#: An operator that exits this often in one step is in a crash loop.
_EXITS_MAX: Final = 5


class OperatorRig:
    """Runs an operator against a relay, and restarts it when it exits, as a kubelet would.

    Attributes:
        state: the cluster's state, as of the last poll.
        should_watch: the kinds that the operator is expected to watch. It is not quiet before it does.
        longest_pause_s: the longest time in a step after which the state has changed again.
        on_idle: is called when the rig has begun to wait for a repair, with what is wrong.
        on_working: is told when the operator and the cluster begin or cease to need a processor.
    """

    def __init__(
        self,
        site: InProcessCluster,
        user: ScenarioUser,
        command: Sequence[str],
        folder: Path,
        ignore: Sequence[str],
        *,
        pod: OperatorPod,
    ) -> None:
        self.site = site
        self.user = user
        user.while_waiting = self.poll
        self._command = command
        self._pod = OperatorSandbox(site.replicas, pod, user.namespace, folder / "pod")
        self._webhook_ports = set(pod.webhook_ports)
        self._closed_ports: set[int] = set()
        self._clock = SystemClock()
        self._began_s = self._clock.monotonic()
        self.relay = OperatorRelay(site.replicas, self.now_s)
        self.relay.on_call = self._note_call
        self.relay.on_discovery = lambda path: self._note_request(path, 0)
        self.recorder = StoreRecorder(site.replicas, IgnoreRules(ignore), self.relay.locks.__contains__)
        self._kubeconfig = folder / "operator.kubeconfig"
        (scratch := folder / "scratch").mkdir()
        variables = {"KUBECONFIG": str(self._kubeconfig), "QUARTERDECK_TRIAL_DIR": str(scratch)}
        self.process = OperatorProcess(variables, folder / "operator.log")
        self.marks: list[TimelineMark] = []
        self.state = StepState([], [], [])
        self.should_watch: set[str] = set()
        self.on_idle: Callable[[list[Discrepancy]], None] = lambda wrong: None
        self.on_working: Callable[[bool], None] = lambda is_working: None
        self._is_working = True
        self.longest_pause_s = self._changed_s = 0.0
        self._seen = Counter[tuple[str, int]]()
        self._started_s = self._active_s = self._rewritten_s = self._watches_due_s = 0.0
        self._heard_s = self._webhooks_due_s = 0.0
        #: The watches that the operator has opened since its start, or since a fault has ended them.
        self._opened: set[ObjectName] = set()
        self._has_called = False
        self._has_ever_called = False
        self._futile_writes: dict[ObjectName, deque[float]] = defaultdict(lambda: deque(maxlen=_FUTILE_A_SECOND))
        self._is_outdated = False
        self._restart_at_s: float | None = None
        self._exits = 0
        self._polling = asyncio.Lock()

    def now_s(self) -> float:
        return self._clock.monotonic() - self._began_s

    def mark(self, sort: str, text: str) -> None:
        """Add an event to the timeline. The operator gets time to react to it."""
        self._active_s = self.now_s()
        self.marks.append(TimelineMark(self._active_s, sort, text))

    async def start(self) -> None:
        """Start the relay and the operator. Raises ConfigError."""
        await self.relay.start()
        self._kubeconfig.write_text(kubeconfig_text(self.relay.url, self._pod.namespace))
        await self._start_process()

    async def stop(self) -> None:
        self.process.kill()
        await self.relay.stop()

    def begin_step(self, number: int, text: str) -> None:
        self.relay.step = self.recorder.step = number
        self._seen.clear()
        self.mark("step", text)
        self._changed_s, self._exits = self._active_s, 0

    def restart(self, after_s: float = 0.0) -> None:
        """Kill the operator now. The next poll after ``after_s`` starts it again."""
        self.process.kill()
        self.relay.end_watches("broken")
        self._restart_at_s = self.now_s() + after_s

    def expect_watches_again(self) -> None:
        """Call this before watches are ended: the operator is not quiet until it has opened them again."""
        self.should_watch |= self.relay.watched()
        self._opened.clear()
        self._watches_due_s = self.now_s() + _WATCHES_S

    def give_up_webhooks(self) -> int | None:
        """Return a port of the webhooks that the operator has not opened, if any. Later starts then await no port."""
        port = min(self._closed_ports, default=None)
        if port is not None:
            self._webhook_ports, self._closed_ports = set(), set()
        return port

    async def poll(self) -> None:
        """Keep the operator running, and update ``state``. Raises ConfigError if the operator does not start."""
        async with self._polling:
            await self._supervise()
            self.recorder.written |= self.user.written
            rewrites = self.recorder.rewrites.total()
            if await self.recorder.catch_up() or self._is_outdated:
                self._update_state()
                await self.user.supply_classes(self._claims())
            await self._pod.refresh()
            if self.recorder.rewrites.total() > rewrites:
                self._rewritten_s = self.now_s()

    async def restore(self, snapshot: Path) -> None:
        """Restore the cluster under the running operator."""
        async with self._polling:
            await self.site.restore(snapshot)
            await self.recorder.reload()
            self._seen.clear()
            self._update_state()
            await self.user.supply_classes(self._claims(), again=True)

    async def until(self, condition: Callable[[], Awaitable[bool]], limit_s: float) -> None:
        """Keep the operator running until the condition holds or the time is over."""
        end_s = self.now_s() + limit_s
        while self.now_s() < end_s and not await condition():
            await self._poll_soon()

    async def sleep(self, seconds: float) -> None:
        await self.until(lambda: _known(False), seconds)

    async def wait_started(self) -> None:
        """Wait until the operator has asked for a resource since its last start."""
        await self.until(lambda: _known(self._has_called and self._restart_at_s is None), _START_S)

    async def pause(self, quiet_s: float, limit_s: float) -> None:
        """Wait until the operator has been quiet for ``quiet_s``, but at most for ``limit_s``. Time in which it only
        computes, or waits for a processor, does not count."""
        end_s, extra_s = self.now_s() + limit_s, 0.0
        while (before_s := self.now_s()) < end_s + min(extra_s, _BUSY_S) and not self._is_quiet(quiet_s):
            await self._poll_soon()
            if self._active_s < before_s and self.process.is_busy():
                extra_s += self.now_s() - before_s

    async def settle(
        self, quiet_s: float, patience_s: float, judge: Callable[[], Awaitable[list[Discrepancy]]]
    ) -> list[Discrepancy]:
        """Wait until the operator is quiet and ``judge`` finds nothing wrong. Otherwise return what is wrong when
        nothing has changed for ``patience_s``, or when the changes do not end."""
        self.recorder.rewrites.clear()
        began_s = rested_s = self.now_s()
        is_idle = False
        wrong: list[Discrepancy] = []
        while True:
            await self._poll_soon()
            now_s = self.now_s()
            if self._is_starting() and self._exits == 0:  # the time of a start does not count
                began_s = rested_s = now_s
                continue
            if self._exits >= _EXITS_MAX:
                return [Discrepancy(Rank.SYMPTOM, "exits", "the operator exits again and again", is_relative=False)]
            calm_s, is_quiet = now_s - self._active_s, self._is_quiet(quiet_s)
            if now_s - self._rewritten_s >= min(quiet_s, REST_S):
                rested_s = now_s
            if is_quiet and rested_s == now_s:
                wrong = await judge()
                if calm_s >= patience_s or all(one.is_final for one in wrong):
                    return wrong
            rewrites = max(self.recorder.rewrites.values(), default=0)
            is_looping = rewrites > (_RESTLESS_CHANGES if now_s - rested_s >= _RESTLESS_S else _REWRITES_MAX)
            if is_looping or now_s - began_s >= _STEP_S + max(patience_s, quiet_s):
                self.longest_pause_s = 0.0  # no quiet time is long enough for such an operator
                return [*(self._restless() if is_looping or calm_s < _IDLE_S else ()), *await judge()]
            if calm_s >= _IDLE_S:
                only_waits = quiet_s >= patience_s or calm_s > quiet_s + _POLL_S
                if not is_idle and only_waits and not self.process.is_busy():
                    is_idle = True
                    self.on_idle(wrong)
                await self._clock.sleep(4 * _POLL_S)

    async def _poll_soon(self) -> None:
        due_s = self.now_s() + _POLL_S
        await self._clock.sleep(_POLL_S)
        await self.poll()
        # While this process was kept from running, the operator could not be heard. That is no sign of quiet.
        if (late_s := self.now_s() - due_s) > _POLL_S:
            self._active_s = min(self._active_s + late_s, self.now_s())
        may_compute = self._is_working or not self._has_called
        is_working = self.now_s() - self._active_s < _WORKING_S or (may_compute and self.process.is_busy())
        if is_working != self._is_working:
            self._is_working = is_working
            self.on_working(is_working)

    def _update_state(self) -> None:
        before, self.state, self._is_outdated = self.state, self.recorder.state(), False
        if {one.id: one.fields for one in before.objects} != {one.id: one.fields for one in self.state.objects}:
            self._active_s = self.now_s()
            if self.relay.step:
                self.longest_pause_s = max(self.longest_pause_s, self._active_s - self._changed_s)
            self._changed_s = self._active_s

    def _claims(self) -> list[Manifest]:
        return [one for one in self.recorder.objects() if one["kind"] == "PersistentVolumeClaim"]

    def _is_starting(self) -> bool:
        return not self._has_called or (bool(self._closed_ports) and self.now_s() < self._webhooks_due_s)

    def _is_quiet(self, quiet_s: float) -> bool:
        now_s = self.now_s()
        calm_s = now_s - self._active_s
        if calm_s < quiet_s or self._is_starting() or self._restart_at_s is not None or self.relay.pending:
            return False
        if now_s - self._heard_s < min(quiet_s, REST_S):
            return False
        if now_s < self._watches_due_s and not self.should_watch <= self.relay.watched():
            return False
        return calm_s >= quiet_s + _BUSY_S or not self.process.is_busy()

    def _restless(self) -> list[Discrepancy]:
        return [
            Discrepancy(
                Rank.SYMPTOM,
                "restless",
                f"the operator never becomes quiet: it keeps writing {label_of(name)}",
                is_relative=False,
            )
            for name, count in self.recorder.rewrites.most_common(1)
            if count >= _RESTLESS_CHANGES
        ]

    def _note_call(self, call: OperatorCall) -> None:
        if call.is_noise:
            return
        if call.changed and call.object not in self.recorder.written:
            self.recorder.written.add(call.object)
            self._is_outdated = True
        if call.is_write and not call.changed:
            (times := self._futile_writes[call.object]).append(call.at_s)
            if len(times) == _FUTILE_A_SECOND and times[-1] - times[0] < 1:
                self.recorder.rewrites[call.object] += 1
                self._rewritten_s = self.now_s()
        if not self._has_called and call.at_s >= self._started_s:
            self._has_called = self._has_ever_called = True
            self._active_s = self.now_s()
            self._watches_due_s, self._webhooks_due_s = self._active_s + _WATCHES_S, self._active_s + _WEBHOOKS_S
        if call.verb != "watch" or call.code >= 400:
            self._note_request(call.target(), call.code, has_changed=call.changed)
        elif call.object not in self._opened:  # clients also open a watch again whenever it times out
            self._opened.add(call.object)
            self._active_s = self.now_s()

    def _note_request(self, request: str, code: int, *, has_changed: bool = False) -> None:
        """Restart the quiet time and the patience if a request shows progress."""
        self._seen[request, code] += 1
        if (count := self._seen[request, code]) > (_NEW_WRITES if has_changed else 1):
            return
        self._heard_s = self.now_s()
        if self._heard_s - self._active_s < _TIMER_S or self._is_starting() or (has_changed and count == 1):
            self._active_s = self._heard_s

    async def _supervise(self) -> None:
        if (code := self.process.exit_code()) is not None:
            if not self._has_ever_called:
                raise ConfigError(f"the operator has exited with code {code} before it asked for any resource")
            self.mark("note", f"the operator exits with code {code}")
            self.restart(0.25 * 2**self._exits)
            self._exits = min(self._exits + 1, _EXITS_MAX)
        if self._restart_at_s is not None and self.now_s() >= self._restart_at_s:
            await self._start_process()
            self.mark("note", "the operator starts again")
        if self._closed_ports and self._has_called and self._closed_ports <= set(self.process.ports()):
            self._closed_ports, self._active_s = set(), self.now_s()
        if not self._has_called and self.now_s() - self._started_s > _START_S:
            raise ConfigError(
                f"the operator has not asked for any resource within {_START_S:g} s; it must use the file in KUBECONFIG"
            )

    async def _start_process(self) -> None:
        # Let the lock of the previous process expire, instead of waiting for that.
        for name, (path, is_own) in list(self.relay.locks.items()):
            if "Peering" in name.kind:
                await self.user.request("PATCH", path, {"status": None})
            elif name.kind == "Lease" and not is_own:
                expired = {"holderIdentity": "", "renewTime": "2000-01-01T00:00:00.000000Z"}
                await self.user.request("PATCH", path, {"spec": expired})
            else:
                await self.user.request("DELETE", path)
        command, variables = await self._pod.prepare(self._command)
        self._seen.clear()
        self._opened.clear()
        self._closed_ports = set(self._webhook_ports)
        self._has_called, self._restart_at_s = False, None
        self._started_s = self._active_s = self.now_s()
        self.process.start(command, variables)


async def _known(value: bool) -> bool:
    return value
