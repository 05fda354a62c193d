"""The trial of one dependency: a baseline, a silence, the recovery, a refusal, and the recovery again.

The load's clients give up early, and many servers then cancel their own calls, which would look like a timeout. So the
trial sends its own requests, which wait.
"""

from __future__ import annotations

import asyncio
import math
import re
from collections import Counter
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict
from typing import Final

import psutil

from chaos.cluster.cluster import TestCluster
from chaos.cluster.proxies import FaultLease, why_no_orders
from chaos.cluster.target import TargetUrl
from chaos.cluster.undo import JSON, DeviationError, ImpossibleError, Injection, Undo
from chaos.cluster.workloads import list_messages, workload_of
from chaos.faults.fault import Fault
from chaos.faults.namespaces import DISPOSABLE
from chaos.judge.dependencies import DEPENDENCY, Dependency
from chaos.judge.urls import is_answer, shown_urls
from chaos.parameters import Number, Parameter, Structure, Text, checked
from chaos.workload.urls import UrlUser, unanswered_urls
from controlplane.base.errors import ConfigError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.rand import Rand
from controlplane.local import pods as local_pods
from controlplane.local.procfs import stat_of
from controlplane.pb.k8s.core_v1_pb2 import Event, Pod
from node.faults.orders import CallTally, FaultOrder

__all__ = ["FAULTS", "liveness_wait_s"]

_TICK_S: Final = 0.25
_RATE_S: Final = 3.0
#: Timeouts of 10 s are common.
_PATIENCE_S: Final = 12.0
_RECOVERY_S: Final = 30.0
#: The longest wait for a liveness probe, or for the restart of a container.
_WAIT_S_MAX: Final = 300.0
#: The time in which the API shows an event, and the inaccuracy of a measured wait.
_MARGIN_S: Final = 1.5
#: This many requests to a URL reach several pods.
_ROUNDS: Final = 6
#: The requests to a URL in each round of a recovery. One stuck pod among several must not escape them all.
_REQUESTS: Final = 5
#: If the proxies answer this late this often, probes and requests may fail without a fault.
_STALL_S, _STALLS_MAX = 1.0, 3
#: A process is starved if it is runnable in most samples, but gets less than this share of a processor.
_SAMPLES, _STARVED_SHARE = 12, 0.2
_KILLED: Final = re.compile(r"Container (\S+) failed liveness probe")


class DependencyLoss(Fault):
    """Its proof has the :class:`Dependency`."""

    name = "dependency-loss"
    doc = "silence and then refuse one caller of a Service, and judge it; only in the cluster of `qd chaos app`"
    target = ""
    params: Mapping[str, Parameter] = {
        "service": Text("NAMESPACE/NAME", is_required=True),
        "callers": Structure("the calling workload, and then those that depend on it", list, is_required=True),
        "slack": Number("factor for the time limits", 1, 100, default=1),
    }

    def __init__(self) -> None:
        self._found = Dependency("", "")

    def missing(self, cluster: TestCluster) -> str | None:
        is_temporary = (cluster.driver.root / DISPOSABLE).exists()
        return why_no_orders(cluster.local) if is_temporary else "it needs `qd chaos app --dependencies`"

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        args = checked(self.name, params, self.params)
        if not args["callers"]:
            raise ConfigError(f"{self.name}: callers is empty")
        return Injection(self.name, (), args, (), quorum_lost=False, says=f"silence and refuse {args['service']}")

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        args = injection.args
        self._found = found = Dependency(args["callers"][0], args["service"])
        doubt = await _DependencyTrial(cluster, found, args["callers"], args["slack"]).play()
        if defects := found.defects():
            raise DeviationError("; ".join(defects.values()))
        if doubt:
            raise ImpossibleError(doubt)
        return {}

    async def proof(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        return {"bit": self._found.hit, DEPENDENCY: asdict(self._found)}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        """This fault needs no undo: it ends its own orders."""


def liveness_wait_s(pods: Sequence[Pod], now_s: float, failures: int = 0) -> float:
    """Return the time in which each liveness probe of the pods can fail this often; 0: often enough to kill."""
    waits = [0.0]
    for pod in pods:
        statuses = (*pod.status.initContainerStatuses, *pod.status.containerStatuses)
        started = {one.name: one.state.running.startedAt.seconds for one in statuses}
        for one in (one for one in (*pod.spec.initContainers, *pod.spec.containers) if one.HasField("livenessProbe")):
            probe = one.livenessProbe
            delay_s = max(0.0, started.get(one.name, 0) + probe.initialDelaySeconds - now_s)
            probing_s = (failures or probe.failureThreshold) * max(probe.periodSeconds, probe.timeoutSeconds)
            waits.append(delay_s + probing_s + probe.timeoutSeconds + _MARGIN_S)
    return max(waits)


def _runnable(cluster: TestCluster) -> dict[int, float]:
    """Return the processor seconds of each process of a pod that runs or waits for a processor, by pid."""
    found = {}
    for leader in (pid for own in cluster.driver.pod_processes().values() for pid in own):
        with suppress(psutil.Error):  # the process has ended
            for one in (psutil.Process(leader), *psutil.Process(leader).children(recursive=True)):
                if any((stat := stat_of(thread.id)) and stat.state == "R" for thread in one.threads()):
                    found[one.pid] = sum(one.cpu_times()[:2])
    return found


async def _has_starved_pod(cluster: TestCluster) -> bool:
    """Tell a starved process from a stuck one, which sleeps or spins. The host's load alone cannot."""
    began_s, used_s = cluster.clock.monotonic(), dict[int, list[float]]()
    for _ in range(_SAMPLES):
        for pid, seconds in (await asyncio.to_thread(_runnable, cluster)).items():
            used_s.setdefault(pid, []).append(seconds)
        await cluster.clock.sleep(_TICK_S)
    enough_s = _STARVED_SHARE * (cluster.clock.monotonic() - began_s)
    return any(len(own) >= 0.75 * _SAMPLES and own[-1] - own[0] < enough_s for own in used_s.values())


class _DependencyTrial:
    """Fills in ``found``. It observes the pods of ``callers``."""

    def __init__(self, cluster: TestCluster, found: Dependency, callers: Sequence[str], slack: float) -> None:
        self._cluster, self._found, self._callers, self._slack = cluster, found, callers, slack
        self._now_s = cluster.clock.monotonic
        self._pods = {pod.uid: pod for pod in cluster.pods.views() if pod.workload in callers}
        self._requests: dict[asyncio.Task[float], str] = {}
        self._stalls_s: list[float] = []
        #: The caller did not recover, and a busy host does not explain that.
        self._is_stuck = False
        #: The URLs that sometimes fail without a fault.
        self._flaky: Collection[str] = ()
        self._failing: set[str] = set()
        #: (pod UID, container) -> kills by liveness probes, before the faults and since.
        self._old_kills, self._kills = Counter[tuple[str, str]](), Counter[tuple[str, str]]()

    async def play(self) -> str:
        """Play the trial. Return why it cannot pass even without a defect, or an empty string."""
        found = self._found
        self._flaky = await self._errors(_ROUNDS * _REQUESTS)
        async with self._ordered("watch") as lease:
            found.calls_per_s, is_regular = await self._rate(lease)
        unreliable, self._old_kills = set(self._failing), await self._liveness_kills()
        probing_s = await self._liveness_wait_s()
        async with self._ordered("silence") as lease:
            began_s = self._now_s()
            await self._find_timeout(lease)
            await self._await_kill(lease, began_s + min(probing_s, _WAIT_S_MAX))
        if await self._recovers(needs_call=is_regular):
            began_s, first_s, all_s = self._now_s(), await self._liveness_wait_s(1), await self._liveness_wait_s()
            async with self._ordered("refusal") as lease:
                found.retries_per_s, _ = await self._rate(lease)
                await self._await_kill(lease, began_s + min(first_s, _WAIT_S_MAX))
                if any("Liveness" in event.message for event in await self._events("Unhealthy")):
                    await self._await_kill(lease, began_s + min(all_s, _WAIT_S_MAX))
            await self._recovers(needs_call=is_regular)
        found.tried, found.failing_urls, found.restarts = True, sorted(self._failing - unreliable), self._restarts()
        killed = sorted({(self._pods[uid].workload, name) for uid, name in self._kills})
        found.liveness_kills = [{"workload": workload, "container": name} for workload, name in killed]
        if found.unrecovered:
            self._cluster.say("restarting the callers, which did not recover")
            groups = self._cluster.driver.pod_processes()
            local_pods.kill({uid: groups.get(uid, ()) for uid in self._pods})  # only ever in a temporary cluster
        is_certain = self._is_stuck or "retry-storm" in found.defects()
        if found.defects() and not is_certain and (found.unrecovered or len(self._stalls_s) > _STALLS_MAX):
            raise ImpossibleError("this machine was too busy to judge the trial; use a quieter machine, or --slack")
        if not found.hit:
            return "the fault hit no call; name a URL that causes one with --url, or choose other trials with --only"
        return f"the fault cannot outlast a liveness probe of {probing_s:.0f} s" if probing_s > _WAIT_S_MAX else ""

    @asynccontextmanager
    async def _ordered(self, effect: str) -> AsyncIterator[FaultLease]:
        cluster, order = self._cluster, FaultOrder(self._cluster.rand.token(8).hex(), effect, self._found.service)
        async with FaultLease(cluster.local, cluster.clock, order, self._found.caller) as lease:
            try:
                yield lease
            finally:
                requests, self._requests = self._requests, {}
                for task in requests:
                    task.cancel()
                with keep_cancellation():
                    await asyncio.gather(*requests, return_exceptions=True)

    async def _tick(self, lease: FaultLease, *, with_requests: bool) -> CallTally:
        for url in self._cluster.target.urls if with_requests else ():
            self._requests[asyncio.create_task(self._request(url))] = self._shown(url.url)
        began_s = self._now_s()
        await self._cluster.clock.sleep(_TICK_S)
        seen = await lease.total()
        if (took_s := self._now_s() - began_s) > self._slack * _STALL_S:
            self._stalls_s.append(took_s)
        return seen

    def _shown(self, url: str) -> str:
        return shown_urls(one.url for one in self._cluster.target.urls)[url]

    async def _errors(self, times: int) -> dict[str, str]:
        """Request each URL this often, but a flaky one only once. Return the errors by URL."""
        asked = (
            unanswered_urls([one], self._cluster.driver, 2 * self._slack, times=1 if one.url in self._flaky else times)
            for one in self._cluster.target.urls
        )
        return {url: why for errors in await asyncio.gather(*asked) for url, why in errors.items()}

    async def _request(self, url: TargetUrl) -> float:
        began_s = self._now_s()
        if await UrlUser(url, self._cluster.driver, self._cluster.clock, self._slack * _WAIT_S_MAX).failure():
            self._failing.add(self._shown(url.url))
        return self._now_s() - began_s

    async def _rate(self, lease: FaultLease) -> tuple[float, bool]:
        """Return the calls in a second, and whether they came at three different times."""
        began_s, calls = self._now_s(), [0]
        while self._now_s() - began_s < _RATE_S:
            seen = await self._tick(lease, with_requests=len(calls) <= _ROUNDS)
            calls.append(seen.opened + seen.sent)
        return round(calls[-1] / (self._now_s() - began_s), 1), len(set(calls)) > 3

    async def _find_timeout(self, lease: FaultLease) -> None:
        """Wait until the caller gives up, or until a call has waited long enough."""
        found, since_s, rounds, samples = self._found, self._now_s(), 0, [(-math.inf, CallTally())]
        while True:
            seen = await self._tick(lease, with_requests=rounds < _ROUNDS)
            if has_waited := bool(seen.opened or seen.waiting_s or seen.gave_up_s):
                since_s, rounds = since_s if rounds else self._now_s(), rounds + 1
            samples.append((self._now_s(), seen))
            waited_s, pending = self._now_s() - since_s, {url for one, url in self._requests.items() if not one.done()}
            if is_cut := await self._has_killed() or self._restarts():  # a process that ends closes its connections
                seen = next(one for at_s, one in reversed(samples) if at_s < self._now_s() - _MARGIN_S)
            gives_up = 0 < seen.gave_up_s > seen.waiting_s - _MARGIN_S
            is_clear = gives_up and not pending and waited_s > seen.gave_up_s + _MARGIN_S + _TICK_S
            if is_cut or is_clear or waited_s > self._slack * _PATIENCE_S:
                break
        found.hit, found.hanging_urls = has_waited, [] if is_cut or not has_waited else sorted(pending)
        found.timeout_s, found.waited_s = round(seen.gave_up_s, 1) if gives_up else None, round(seen.waiting_s, 1)
        found.slowest_s = round(max((one.result() for one in self._requests if one.done()), default=0.0), 1)

    async def _await_kill(self, lease: FaultLease, until_s: float) -> None:
        while self._now_s() < until_s and not await self._has_killed():
            await self._cluster.clock.sleep(2 * _TICK_S)
        seen = await lease.total()
        self._found.hit |= bool(seen.opened or seen.sent or self._restarts())

    async def _recovers(self, *, needs_call: bool) -> bool:
        """Wait until all is well several times in a row. The time limit begins anew while a container restarts."""
        cluster, found, limit_s, good = self._cluster, self._found, self._slack * _RECOVERY_S, 0
        began_s = running_s = well_s = self._now_s()
        restarts_max, old_stalls = self._restarts() + 2 * len(self._pods), len(self._stalls_s)
        async with self._ordered("watch") as lease:
            while good < _ROUNDS and not found.unrecovered:
                asked_s = self._now_s()
                errors = await self._errors(_REQUESTS)
                wrong = [f"{self._shown(url)} still failed ({why})" for url, why in errors.items()]
                wrong += [
                    f"{pod.name} was not Ready" for pod in cluster.pods.views() if not (pod.ready or pod.deleting)
                ]
                seen = await self._tick(lease, with_requests=False)
                wrong += ["the caller had not called it again"] * (needs_call and not (seen.opened or seen.sent))
                if await self._is_restarting():
                    wrong.append("a container had not started again")
                    if self._restarts() < restarts_max:  # more restarts are a crash loop
                        running_s = min(self._now_s(), began_s + _WAIT_S_MAX)
                good, well_s = 0 if wrong else good + 1, well_s if good and not wrong else asked_s
                found.unrecovered = wrong[0] if wrong and asked_s - running_s > limit_s else ""
        found.recovery_s = max(found.recovery_s, round(well_s - began_s, 1))
        found.hit |= bool(found.unrecovered)
        if found.unrecovered and sum(self._stalls_s[old_stalls:]) < (self._now_s() - began_s) / 2:
            has_answered = bool(errors) and all(map(is_answer, errors.values()))
            self._is_stuck = has_answered or not await _has_starved_pod(cluster)
        return not found.unrecovered

    async def _is_restarting(self) -> bool:
        """Whether a caller is being killed, waits for its restart, or has not become Ready since."""
        running = self._cluster.driver.pod_processes()
        return (await self._has_killed() and self._kills.total() > self._restarts()) or any(
            pod.uid not in running or (pod.restarts > self._pods[pod.uid].restarts and not pod.ready)
            for pod in self._cluster.pods.views()
            if pod.uid in self._pods
        )

    async def _liveness_wait_s(self, failures: int = 0) -> float:
        pods = [pod for pod in await list_messages(self._cluster.client, Pod) if str(workload_of(pod)) in self._callers]
        return liveness_wait_s(pods, self._cluster.clock.wall_ms() / 1000, failures)

    async def _events(self, reason: str) -> list[Event]:
        listed = await self._cluster.client.list(Event, field_selector=f"reason={reason}")
        return [one for one in listed.items if one.involvedObject.uid in self._pods]

    async def _liveness_kills(self) -> Counter[tuple[str, str]]:
        kills = ((one, _KILLED.search(one.message)) for one in await self._events("Killing"))
        return Counter({(one.involvedObject.uid, match[1]): one.count for one, match in kills if match})

    async def _has_killed(self) -> bool:
        self._kills = await self._liveness_kills() - self._old_kills
        return bool(self._kills)

    def _restarts(self) -> int:
        return sum(pod.restarts - self._pods.get(pod.uid, pod).restarts for pod in self._cluster.pods.views())


FAULTS: Final[tuple[Fault, ...]] = (DependencyLoss(),)
