"""One run of a scenario on a new cluster, with at most one fault."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.rand import SystemRand
from controlplane.kube.encoding.values import at
from controlplane.pb.etcd.rpc_pb2 import PutRequest, RangeRequest
from controlplane.testing.kubeconfig import kubeconfig_text
from controlplane.testing.operators.compare import RightOutcome, label_of
from controlplane.testing.operators.faults import OperatorFault
from controlplane.testing.operators.fields import name_of
from controlplane.testing.operators.injections import HINDRANCE_S, FaultInjection, injection_for
from controlplane.testing.operators.pod import OperatorPod
from controlplane.testing.operators.records import Discrepancy, Harm, OperatorSetup, TrialOrder, TrialRecord
from controlplane.testing.operators.records import DiscrepancyRank as Rank
from controlplane.testing.operators.rig import REST_S, OperatorRig
from controlplane.testing.operators.scenario import Manifest, Scenario, ScenarioCondition, ScenarioStep
from controlplane.testing.operators.user import ScenarioUser, StepRefusedError
from controlplane.testing.site import InProcessCluster

__all__ = ["prepared_cluster", "run_trial"]

#: A trial knows the right state, so it goes on soon after it has reached that state.
_BRIEF_S: Final = 0.3
_CHECK_S: Final = 60.0
_CHECK_PERIOD_S: Final = 2.0
#: Operators keep these on purpose after their resource is deleted.
_KEPT_KINDS: Final = ("PersistentVolumeClaim", "PersistentVolume", "Namespace", "CustomResourceDefinition")
_DEFINITIONS: Final = b"/registry/apiextensions.k8s.io/customresourcedefinitions/"
_SETTINGS: Final = {
    # On a busy machine the node could miss its heartbeats, and would lose its pods.
    "controllers": "*,-node-lifecycle-controller",
    "node_heartbeat_ms": 10_000,
    # The recorder and stale lists read the history, also after a scenario has advanced the clock.
    "auto_compaction_retention": "0",
}
#: Most trials only wait, and a single replica has no followers.
_RARE_HEARTBEATS: Final = {"heartbeat_ms": 1_000, "election_ms_min": 4_000, "election_ms_max": 5_000}

#: Definitions as the API has stored them. Validating them again would cost more than the rest of a trial's cluster.
_stored_definitions: dict[str, list[PutRequest]] = {}


@asynccontextmanager
async def prepared_cluster(
    setup: OperatorSetup, folder: Path, *, replicas: int = 1, namespace: str = "default"
) -> AsyncIterator[tuple[InProcessCluster, ScenarioUser]]:
    """Start a cluster with the objects of the setup. Raises StepRefusedError."""
    timers = _RARE_HEARTBEATS if replicas == 1 else {}
    site = InProcessCluster(folder, replicas=replicas, played=1, **_SETTINGS, **timers)
    await site.start()
    user = ScenarioUser(site, namespace)
    try:
        site.answer_every_exec()
        await _install(site, user, setup.manifests)
        # Runs must differ in their revisions, or values that are derived from a revision would seem stable.
        for _ in range(SystemRand().randint(0, 20)):
            await site.replicas.one().app.kv.put(PutRequest(key=b"/trial"))
        yield site, user
    finally:
        with keep_cancellation():
            await user.close()
            await site.stop()


async def _install(site: InProcessCluster, user: ScenarioUser, manifests: list[Manifest]) -> None:
    store = site.replicas.one().app.kv
    definitions = [one for one in manifests if one["kind"] == "CustomResourceDefinition"]
    if (stored := _stored_definitions.get(names := json.dumps(definitions))) is None:
        await user.install(definitions)
        found = await store.range(RangeRequest(key=_DEFINITIONS, range_end=_DEFINITIONS + b"\xff"))
        _stored_definitions[names] = [PutRequest(key=one.key, value=one.value) for one in found.kvs]
    for request in stored or ():
        await store.put(request)
    await user.wait_served(definitions)
    await user.prepare([one for one in manifests if one not in definitions])


async def run_trial(setup: OperatorSetup, order: TrialOrder, folder: Path, tell: Callable[..., None]) -> TrialRecord:
    """Run a trial in an empty folder.

    Args:
        tell: is called with ``working``, whenever the trial begins or ceases to need a processor, and with ``idle``,
            the number of a step after which the trial only waits for a repair, together with ``wrong``.
            A run without steps tells a ``closed_port`` if the operator does not serve its admission webhooks.
    """
    record, is_probe = TrialRecord(), not order.scenario.steps
    replicas = 3 if order.point and order.point.fault == OperatorFault.DEAD_LEADER else 1
    try:
        async with prepared_cluster(setup, folder, replicas=replicas, namespace=_namespace(order.scenario)) as made:
            objects = [one for one in setup.manifests if one["kind"] != "CustomResourceDefinition"]
            await made[1].supply_classes([*objects, *(step.values for step in order.scenario.steps)])
            rig = OperatorRig(*made, setup.command, folder, order.scenario.ignore, pod=OperatorPod(**setup.pod))
            rig.on_idle = lambda wrong: tell(idle=rig.relay.step, wrong=wrong)
            rig.on_working = lambda is_working: tell(working=is_working)
            try:
                await _Trial(setup, order, rig, folder).run(record)
                if is_probe and not record.discrepancies and (port := rig.give_up_webhooks()):
                    tell(closed_port=port)
            finally:
                record.log = rig.process.log(whole=is_probe or not record.states)
                record.ports = rig.process.ports() if is_probe else []
                with keep_cancellation():
                    await rig.stop()
    except ConfigError as error:
        record.error, record.step_refused = str(error), isinstance(error, StepRefusedError)
    return record


def _namespace(scenario: Scenario) -> str:
    """Return the namespace of the scenario's first object."""
    manifests = (one for step in scenario.steps for one in step.values.get("manifests", ()))
    return str(next((one["metadata"]["namespace"] for one in manifests if one["metadata"].get("namespace")), "default"))


class _Trial:
    def __init__(self, setup: OperatorSetup, order: TrialOrder, rig: OperatorRig, folder: Path) -> None:
        self._setup = setup
        self._order = order
        self._rig = rig
        self._kubeconfig = folder / "kubeconfig"
        self._right = RightOutcome(order.references) if order.references else None
        self._fault: FaultInjection | None = None
        self._last_step = len(order.scenario.steps)
        self._compared: tuple[object, list[Discrepancy]] = None, []
        self._checked: dict[str, tuple[float, str | None]] = {}

    async def run(self, record: TrialRecord) -> None:
        rig, point, right = self._rig, self._order.point, self._right
        injection = None
        if right is not None:
            rig.should_watch = right.watched_at_start()
            injection = point and injection_for(rig, point, lambda call: right.target(call) == point.target)
        for number in range(self._last_step + 1):
            rig.begin_step(number, self._order.scenario.describe_step(number))
            if injection and number == injection.point.step:
                self._fault = injection
                injection.begin()
            wrong = await self._step(number)
            record.states.append(None if wrong is None else rig.state)
            if wrong:
                record.discrepancies = sorted(wrong)
            if wrong or (injection and not self._fault and number >= injection.point.step and not injection.has_struck):
                break
        record.calls, record.changes = sorted(rig.relay.calls), rig.recorder.changes
        record.longest_pause_s, record.unserved = rig.longest_pause_s, rig.relay.unserved
        record.marks, record.objects = rig.marks, rig.recorder.objects()
        record.injected, record.has_lock = bool(injection and injection.has_struck), bool(rig.relay.locks)

    async def _step(self, number: int) -> list[Discrepancy] | None:
        """Perform a step, and return what is wrong after it. None: a fault goes on, so the state cannot be judged."""
        rig, fault = self._rig, self._fault
        step = self._order.scenario.steps[number - 1] if number else None
        if step is None:
            await rig.start()
        elif (refusal := await self._perform(step)) is not None:
            return [refusal]
        if fault and fault.hinders:
            await rig.pause(*HINDRANCE_S)
            if number < min(fault.point.last_step, self._last_step) and not any(self._stuck_finalizers()):
                return None
            self._fault = None
            await fault.finish()
        waits = step.waits if step else ()
        for wait in waits:
            if wait.seconds:
                await rig.sleep(wait.seconds)
            elif wait is not waits[-1]:  # the last one must still hold when the operator is quiet
                await rig.until(partial(rig.user.holds, wait), self._setup.patience_s)
        wrong = await self._settle(number, is_disturbed=fault is not None)
        if not wrong and self._fault and number >= min(self._fault.point.last_step, self._last_step):
            fault, self._fault = self._fault, None
            if await fault.finish():
                wrong = await self._settle(number, is_disturbed=True)
        return wrong

    async def _perform(self, step: ScenarioStep) -> Discrepancy | None:
        if step is self._order.scenario.steps[0]:
            self._enter_watched_namespace()
        try:
            await self._rig.user.perform(step)
        except StepRefusedError as error:
            if self._order.point is None:
                raise
            return Discrepancy(Rank.SYMPTOM, "refused step", f"the API refuses {error}", is_relative=False)
        return None

    def _enter_watched_namespace(self) -> None:
        """If the operator watches the scenario's resources only in other namespaces, let the user work there."""
        manifests = (one for step in self._order.scenario.steps for one in step.values.get("manifests", ()))
        defined = [at(one, "spec", "names", "kind") for one in self._setup.manifests]
        kinds = {one["kind"] for one in manifests if one["kind"] in defined}
        calls = self._order.references[0].calls if self._order.references else self._rig.relay.calls
        watched = {call.namespace for call in calls if call.verb == "watch" and call.kind in kinds and not call.step}
        if watched and watched.isdisjoint(("", self._rig.user.namespace)):
            self._rig.user.namespace = min(watched)

    async def _settle(self, number: int, *, is_disturbed: bool) -> list[Discrepancy]:
        setup = self._setup
        if self._order.lingers and number == self._last_step:
            quiet_s = setup.patience_s
        elif self._right is None:
            quiet_s = self._order.quiet_s if number else min(self._order.quiet_s, REST_S * 2)
        else:
            quiet_s = min(self._order.quiet_s, REST_S if is_disturbed else _BRIEF_S)
        return await self._rig.settle(quiet_s, setup.patience_s, lambda: self._judge(number))

    async def _judge(self, number: int) -> list[Discrepancy]:
        scenario, rig = self._order.scenario, self._rig
        # A deletion may wait for a later step, but not for one that creates objects.
        must_be_gone = all(step.action == "apply" for step in scenario.steps[number : number + 1])
        wrong = [*self._stuck_finalizers(), *self._leaks()] if must_be_gone else []
        # A run that lingers shows what happens without a fault, so its last state is not held against others.
        if self._right is not None and not (self._order.lingers and number == self._last_step):
            if self._compared[0] != (number, rig.state):
                found = self._right.discrepancies(number, rig.state, self._order.point, rig.relay.calls)
                self._compared = (number, rig.state), found
            known = {one.key for one in wrong}
            wrong += [one for one in self._compared[1] if one.key not in known]
        waits = scenario.steps[number - 1].waits[-1:] if number else ()
        for condition in (*waits, *(scenario.checks if number == self._last_step and number else ())):
            if (text := await self._violation(condition)) is not None:
                key = f"{condition.object or condition.command} holds"
                wrong.append(
                    Discrepancy(Rank.WAIT if condition in waits else Rank.SYMPTOM, key, text, is_relative=False)
                )
        return wrong

    def _stuck_finalizers(self) -> Iterator[Discrepancy]:
        for manifest in self._rig.recorder.objects():
            metadata, label = manifest["metadata"], label_of(name_of(manifest))
            # Kubernetes' own finalizers wait for other objects.
            own = [name for name in metadata.get("finalizers", ()) if not name.startswith(("kubernetes.io/", "foreg"))]
            if "deletionTimestamp" in metadata and own:
                text = f"{label} is never deleted: its finalizer {own[0]} is stuck"
                yield Discrepancy(Rank.SYMPTOM, f"{label} exists", text, is_relative=False)

    def _leaks(self) -> Iterator[Discrepancy]:
        """Find objects that the operator has made for a deleted resource, and that nothing will remove."""
        rig = self._rig
        remaining = {name_of(one): one for one in rig.recorder.objects()}
        gone = [name for name in rig.user.deleted if name not in remaining]
        if not gone or any(name.kind == gone[0].kind for name in remaining):  # a remaining resource may need them
            return
        made = {call.object for call in rig.relay.calls if call.step and call.code == 201} - rig.user.written
        for name in sorted(made & remaining.keys()):
            metadata = remaining[name]["metadata"]
            words = (name.name, *metadata.get("labels", {}).values())
            is_for_it = any(f"-{one.name}-" in f"-{word}-".replace(".", "-") for one in gone for word in words)
            if is_for_it and not metadata.get("ownerReferences") and name.kind not in _KEPT_KINDS:
                text = f"{label_of(name)} is leaked: it has no owner, and remains after {label_of(gone[0])} is deleted"
                key = f"{label_of(name)} exists"
                yield Discrepancy(Rank.OBJECT, key, text, is_relative=False, harm=Harm.LEAKED_OBJECT)

    async def _violation(self, condition: ScenarioCondition) -> str | None:
        if condition.object and not await self._rig.user.holds(condition):
            if condition.has is None:
                return f"{condition.object} still exists"
            return f"{condition.object} does not " + (f"have {json.dumps(condition.has)}" if condition.has else "exist")
        if not condition.command:
            return None
        at_s, text = self._checked.get(condition.command, (-_CHECK_PERIOD_S, None))
        if text is None or self._rig.now_s() - at_s >= _CHECK_PERIOD_S:
            text = await self._run_check(condition.command)
            self._checked[condition.command] = self._rig.now_s(), text
        return text

    async def _run_check(self, command: str) -> str | None:
        url = f"http://127.0.0.1:{self._rig.site.replicas.port}"
        self._kubeconfig.write_text(kubeconfig_text(url, self._rig.user.namespace))
        output = self._kubeconfig.with_name("check.log")
        with output.open("wb") as file:
            check = await asyncio.create_subprocess_shell(
                command,
                env=self._rig.process.environment | {"KUBECONFIG": str(self._kubeconfig)},
                stdin=asyncio.subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )
        try:
            async with asyncio.timeout(_CHECK_S):
                code = await check.wait()
        except TimeoutError:
            return f"the check `{command}` takes more than {_CHECK_S:g} s"
        finally:
            with suppress(ProcessLookupError):
                os.killpg(check.pid, signal.SIGKILL)
        last_line = output.read_text(errors="replace").strip().rpartition("\n")[2][:200]
        return f"the check `{command}` fails with code {code}" + (last_line and f": {last_line}") if code else None
