"""The interface for pytest: the sweep of ``qd operator test``, and single faults in a test's own cluster."""

from __future__ import annotations

import asyncio
import os
import shlex
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from fnmatch import fnmatchcase
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from controlplane.api.registry import Kind
from controlplane.base.errors import ConfigError
from controlplane.testing.cluster import Cluster, Duration, in_seconds
from controlplane.testing.operators.faults import FaultPoint, OperatorFault
from controlplane.testing.operators.injections import HINDRANCE_S, FaultInjection, injection_for
from controlplane.testing.operators.installation import plan_installation
from controlplane.testing.operators.manifests import Manifest, read_manifests
from controlplane.testing.operators.options import BUDGET_S, PATIENCE_S, QUIET_S, sweep_options
from controlplane.testing.operators.output import explain_output
from controlplane.testing.operators.records import Discrepancy
from controlplane.testing.operators.report import finding_text, summary_text
from controlplane.testing.operators.results import SweepResult
from controlplane.testing.operators.rig import REST_S, OperatorRig
from controlplane.testing.operators.sweep import OperatorSweep
from controlplane.testing.operators.user import ScenarioUser
from controlplane.testing.operators.webhooks import WEBHOOK_KINDS, closed_port_note, without_admission
from controlplane.testing.site import InProcessCluster

__all__ = ["OperatorTester", "RunningOperator"]

_Word = str | os.PathLike[str]
#: A word or a path, or several.
_Words = _Word | Sequence[_Word]

_POLL_S: Final = 0.1


def _words(given: _Words) -> list[str]:
    return [os.fspath(one) for one in ([given] if isinstance(given, str | os.PathLike) else given)]


def _paths(given: _Words) -> list[Path]:
    return [Path(one) for one in _words(given)]


def _command(given: _Words) -> list[str]:
    return shlex.split(given) if isinstance(given, str) else _words(given)


def _tell(note: str) -> None:
    sys.stderr.write(f"{note}\n")  # pytest shows it if the test fails


class OperatorTester:
    """The fixture ``quarterdeck_operator``. ``cluster`` returns the test's cluster, which only :meth:`start` needs."""

    def __init__(self, cluster: Callable[[], Cluster]) -> None:
        self._cluster = cluster

    def sweep(
        self,
        command: _Words,
        *,
        apply: _Words = (),
        scenario: _Words = (),
        sample: _Words = (),
        faults: str | Sequence[str] = (),
        ignore: str | Sequence[str] = (),
        check: Callable[[list[Manifest]], object] | None = None,
        budget: Duration = BUDGET_S,
        quiet: Duration = QUIET_S,
        patience: Duration = PATIENCE_S,
        jobs: int | None = None,
        replay: str = "",
        fail_fast: bool = False,
        seed: int = 0,
        deployment: str = "",
    ) -> SweepResult:
        """Do what ``qd operator test`` does with these options.

        Args:
            check: gets the objects at the end of each scenario, and raises AssertionError if they are wrong.

        Raises:
            AssertionError: the operator has not passed. The message is the report.
            ConfigError: an argument is invalid, or the operator does not run.
        """
        __tracebackhide__ = True
        options = sweep_options(
            _command(command),
            apply=_paths(apply),
            scenarios=_paths(scenario),
            samples=_paths(sample),
            faults=_words(faults),
            ignore=_words(ignore),
            check=check,
            budget_s=in_seconds(budget),
            quiet_s=in_seconds(quiet),
            patience_s=in_seconds(patience),
            jobs=jobs,
            replay=replay,
            fail_fast=fail_fast,
            seed=seed,
            deployment=deployment,
            tell=_tell,
        )
        # A loop of its own leaves the event loop of this thread as it is.
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            result = runner.run(OperatorSweep(options).run())

        def replay_call(point: FaultPoint | None) -> str:
            return f"sweep(..., quiet={result.quiet_s:g}, replay={str(point or '')!r})"

        if result.exit_code:
            findings = [finding_text(number, one, replay_call) for number, one in enumerate(result.findings, 1)]
            raise AssertionError("\n".join(["the operator has not passed", *findings, summary_text(result)]))
        return result

    def start(self, command: _Words, *, apply: _Words = (), deployment: str = "") -> RunningOperator:
        """Apply files to the test's cluster and start an operator there. Return when it is quiet.

        The operator starts as in :meth:`sweep`, is restarted if it exits, and ends with the cluster.

        Raises:
            ConfigError: an argument is invalid, or the operator does not start.
        """
        manifests = [one for path in _paths(apply) for one in read_manifests(path)]
        return RunningOperator(self._cluster(), _command(command), manifests, deployment)


class RunningOperator:
    """An operator in a test's cluster."""

    def __init__(self, cluster: Cluster, command: list[str], manifests: list[Manifest], deployment: str = "") -> None:
        self._do = cluster._do
        self._steps = 0
        cleanup: ExitStack = cluster._before_close
        folder = Path(cleanup.enter_context(TemporaryDirectory(dir=cluster.kubeconfig.parent)))

        async def served(site: InProcessCluster) -> list[Kind]:
            return list(site.replicas.one().app.api.served_kinds)

        plan = plan_installation(command, manifests, deployment, self._do(served))
        for note in plan.notes:
            _tell(note)

        async def make(site: InProcessCluster) -> OperatorRig:
            return OperatorRig(site, ScenarioUser(site, "default"), command, folder, (), pod=plan.pod)

        self._rig: OperatorRig = self._do(make)
        self._rig.process.on_start = cluster._guard.watch
        self._supervising: asyncio.Task[None] | None = None
        cleanup.callback(self._do, lambda site: self._stop())
        self._do(lambda site: self._start(plan.manifests))

    @property
    def log(self) -> str:
        """The end of the operator's output."""
        return self._rig.process.log()

    def settle(self, quiet: Duration = REST_S) -> None:
        """Wait until the operator has changed nothing for this time. Raises AssertionError if it never stops."""
        self._do(lambda site: self._settle(in_seconds(quiet)))

    @contextmanager
    def fault(self, name: str, at: str, *, nth: int = 1, option: str | int = "") -> Iterator[None]:
        """Inject a fault while the operator handles what the block does. Afterwards, wait until the operator is quiet.

        Args:
            at: a request such as ``create/Service/web-*``, or a kind for the faults of watches and lists.
            nth: which of the matching requests is hit.
            option: the status of a refusal. By default, a stale list shows the state before the block.

        Raises:
            AssertionError: the operator has not made the request.
        """
        self._steps += 1
        option = str(option) or (f"end-of-{self._steps - 1}" if name == OperatorFault.STALE_LIST else "")
        point = FaultPoint("test", self._steps, name, at, nth, option).checked()
        injection = injection_for(self._rig, point, lambda call: fnmatchcase(call.target(), at))
        self._do(lambda site: self._begin(injection))
        try:
            yield
        finally:
            self._do(lambda site: self._finish(injection))
        if not injection.has_struck:
            made = dict.fromkeys(one.target() for one in self._rig.relay.calls if one.step == self._steps)
            raise AssertionError(f"the fault {name} at {at} has not happened; the requests were: {', '.join(made)}")

    async def _start(self, manifests: list[Manifest]) -> None:
        rig = self._rig
        rig.site.answer_every_exec()
        await rig.user.prepare(manifests)
        await rig.user.supply_classes(manifests)
        try:
            await rig.start()
            await self._settle(REST_S)
            if port := rig.give_up_webhooks():
                _tell(closed_port_note(port))
                await rig.user.prepare([without_admission(one) for one in manifests if one["kind"] in WEBHOOK_KINDS])
        except (ConfigError, AssertionError) as error:
            raise type(error)(f"{error}{explain_output(rig.process.log(whole=True))}") from None
        rig.should_watch = rig.relay.watched()
        self._supervising = asyncio.create_task(self._supervise())

    async def _begin(self, injection: FaultInjection) -> None:
        if injection.point.fault == OperatorFault.DEAD_LEADER and len(self._rig.site.replicas.running) < 3:
            raise ValueError("dead-leader needs three running replicas: use @pytest.mark.quarterdeck(replicas=3)")
        await self._rig.poll()
        self._rig.begin_step(self._steps, "the test goes on")
        injection.begin()

    async def _finish(self, injection: FaultInjection) -> None:
        self._rig.mark("note", "the block has ended")
        await (self._rig.pause(*HINDRANCE_S) if injection.hinders else self._settle(REST_S))
        if await injection.finish():
            await self._settle(REST_S)

    async def _settle(self, quiet_s: float) -> None:
        async def nothing_wrong() -> list[Discrepancy]:
            return []

        self._rig.mark("note", "the test waits")
        if wrong := await self._rig.settle(quiet_s, PATIENCE_S / 2, nothing_wrong):
            raise AssertionError(wrong[0].text)

    async def _supervise(self) -> None:
        while True:
            await asyncio.sleep(_POLL_S)
            await self._rig.poll()

    async def _stop(self) -> None:
        failure = None
        if self._supervising is not None:
            self._supervising.cancel()
            (failure,) = await asyncio.gather(self._supervising, return_exceptions=True)
        await self._rig.stop()
        await self._rig.user.close()
        if isinstance(failure, Exception):
            raise failure
