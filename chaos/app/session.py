"""One run of ``qd chaos app``, from the manifests to the report."""

from __future__ import annotations

import asyncio
import json
import math
import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from chaos.app.answers import UrlFinder
from chaos.app.certificates import with_certificates
from chaos.app.cluster import FOLDER, ClusterSize, node_names, own_folder, temporary_cluster
from chaos.app.conductor import AppConductor, check_without_fault
from chaos.app.confinement import ProvideImages, check_confinable, run_confined, work_for_parent
from chaos.app.dependencies import find_dependencies
from chaos.app.discovery import UrlRoute, guess_routes, route_of, with_probe_services
from chaos.app.evidence import observed_facts
from chaos.app.gateway import gateway, qd_environment
from chaos.app.images import ImageSupply
from chaos.app.manifests import Application, some
from chaos.app.obstacles import NotWorkingError
from chaos.app.operated import is_live, with_generated
from chaos.app.patches import patch_text, patched
from chaos.app.plan import SETTLE_S, Conditions, PlannedTrial, experiment_of, plan_steps
from chaos.app.pod_reports import pod_states
from chaos.app.policies import admitting_clients, for_local_cluster
from chaos.app.proof import prove
from chaos.app.startup import Startup
from chaos.app.volumes import with_own_volumes
from chaos.causes import AppResult, TrialCause, explain
from chaos.causes.advice import split_evidence
from chaos.causes.cause import short
from chaos.cluster.driver import ClusterDriver
from chaos.cluster.local import require_local
from chaos.cluster.proxies import ALL_PODS, FaultLease
from chaos.cluster.target import Target
from chaos.cluster.workloads import MESSAGES, pods_wanted, read_workload, workload_of
from chaos.faults.objects import rollout_progress
from chaos.history import load
from chaos.judge.dependencies import DEPENDENCY
from chaos.judge.urls import described_failures, shown_urls
from chaos.judge.verdict import judge_history
from chaos.report import write_all
from chaos.run import runner
from chaos.workload.load import Rates
from chaos.workload.objects import workload_facts
from chaos.workload.urls import URLS_MAX, unanswered_urls
from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.files.private_files import write_private_text
from controlplane.base.rand import SystemRand
from controlplane.client import GrpcClient
from controlplane.client.http_client import HttpClient
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.qd.local_cluster.faults.hosts import missing as hosts_missing
from node.faults.orders import RELAY_HEADLESS, FaultOrder

__all__ = ["PATCH_FILE", "AppRequest", "run_session"]

#: The part of ``--budget`` that is set aside for the report and the removal of the cluster.
_ENDING_S: Final = 6.0
_POLL_S: Final = 0.25
#: After a change, each URL must answer this often in a row, so that the requests reach all pods.
_ANSWERS: Final = 10
PATCH_FILE: Final = "advice.patch.yaml"
_CONFINED: Final = (
    "The temporary cluster reaches nothing outside, not even this host's servers. If the application needs that, and "
    "its manifests name no production system, give --allow-egress."
)


@dataclass(frozen=True, slots=True)
class AppRequest:
    """The options of a run. ``folder`` is that of the user's local cluster, which need not exist.
    ``deadline_s`` is the end of ``--budget`` on the monotonic clock."""

    application: Application
    folder: Path
    seed: int
    urls: Sequence[str] = ()
    check: str = ""
    only: Sequence[str] = ()
    nodes: ClusterSize = field(default_factory=ClusterSize)
    images: Path | None = None
    wait_s: float = 120.0
    deadline_s: float = math.inf
    slack: float = 1.0
    may_use_machines: bool = True
    prerequisites: Sequence[Application] = ()
    proves: bool = False
    allows_egress: bool = False
    settle_s: float = SETTLE_S

    @property
    def tries_dependencies(self) -> bool:
        return any(map(_names_dependency, self.only))


def _names_dependency(choice: str) -> bool:
    return choice.lower().partition(":")[0] == DEPENDENCY


async def run_session(request: AppRequest, say: Callable[[str], None]) -> runner.RunResult:
    """Start the application on a temporary cluster, play the trials, and remove the cluster.

    Raises:
        ConfigError: the request is invalid. No cluster was started, unless only a server could find the error.
        UnconfinedError: this host cannot keep the pods inside the cluster.
        NotWorkingError: the application does not work without faults, or not within the budget.
        QuarterdeckError: the cluster could not be set up.
    """
    root = request.folder / FOLDER
    host_paths, now_ms = root / "host-paths", SystemClock().wall_ms()
    parts = [
        with_own_volumes(with_certificates(one, now_ms), host_paths)
        for one in (*request.prerequisites, with_probe_services(request.application))
    ]
    application = parts[-1]
    no_machines = hosts_missing() if request.may_use_machines else "--no-machines was given"
    if request.allows_egress:  # machines have no route out
        no_machines = "--allow-egress was given"
    if request.tries_dependencies:
        no_machines = "--dependencies needs the userspace proxy"
    on_machines = no_machines is None
    if not application.may_generate:  # refuse wrong options before a cluster starts
        _plan(request, application, on_machines=on_machines)
    if needs_private_network := not (on_machines or request.allows_egress):
        await asyncio.to_thread(check_confinable, parts)
    notes = [f"{note[0].upper()}{note[1:]}." for one in parts for note in one.notes]
    if not on_machines:
        notes.append(
            f"No test machines ({no_machines}): unplug only kills a node's processes, pods have loopback addresses, "
            "and requests bypass Ingresses."
        )
    notes += ["Pods can reach your real systems."] * request.allows_egress
    for note in notes:
        say(note)
    with own_folder(root, say):
        host_paths.mkdir(mode=0o711)
        if request.tries_dependencies:
            (root / "run").mkdir(mode=0o700)
            (root / "run" / RELAY_HEADLESS).touch()
        images = ImageSupply(root, request.images or request.folder / "images", request.folder / "registries.yaml", say)
        images.link_archives()
        if not needs_private_network:
            return await _start_and_play(request, parts, notes, images.provide, say, on_machines=on_machines)
        folder, cut_short = await run_confined(__name__, _order_of(request, parts, notes), images.provide, say)
        report = await asyncio.to_thread(lambda: judge_history(load(Path(folder, "history.jsonl"))))
        return runner.RunResult(report, Path(folder), request.seed, cut_short)


def _order_of(request: AppRequest, parts: Sequence[Application], notes: list[str]) -> dict[str, Any]:
    """Encode the arguments of :func:`_start_and_play` for the confined process."""
    options = {
        key: one for key, one in asdict(request).items() if key not in ("application", "prerequisites", "images")
    }
    encoded = [(one.objects, one.undefined, sorted(one.without_namespace)) for one in parts]
    return {**options, "folder": str(request.folder), "parts": encoded, "notes": notes}


async def _play_order(order: dict[str, Any], provide: ProvideImages, say: Callable[[str], None]) -> tuple[str, str]:
    """Play an order in the confined process. Return the run's folder, and the reason why it was cut short."""
    parts = [
        Application(tuple(map(tuple, objects)), undefined=tuple(undefined), without_namespace=frozenset(keys))
        for objects, undefined, keys in order.pop("parts")
    ]
    folder, nodes, notes = Path(order.pop("folder")), ClusterSize(**order.pop("nodes")), order.pop("notes")
    request = AppRequest(parts[-1], folder, nodes=nodes, prerequisites=parts[:-1], **order)
    found = await _start_and_play(request, parts, notes, provide, say, on_machines=False)
    return str(found.folder), found.cut_short


async def _start_and_play(
    request: AppRequest, parts: Sequence[Application], notes: list[str], provide: ProvideImages,
    say: Callable[[str], None], *, on_machines: bool,
) -> runner.RunResult:  # fmt: skip
    """Do the part of a run that needs the cluster's network. ``parts`` are the prerequisites and the application."""
    root, deadline_s = request.folder / FOLDER, request.deadline_s - _ENDING_S
    *prerequisites, application = parts if on_machines else for_local_cluster(parts, notes)
    hints: list[str] = []
    async with AsyncExitStack() as stack:
        try:
            async with asyncio.timeout(min(deadline_s - time.monotonic(), 1e9)):
                has_images = await provide([name for one in parts for name in one.images])
                driver = await stack.enter_async_context(
                    temporary_cluster(root, request.nodes, on_machines=on_machines, has_images=has_images, say=say)
                )
                endpoints, credentials = driver.spec.endpoints, driver.credentials()
                client = await stack.enter_async_context(GrpcClient(endpoints, credentials=credentials))
                http = await stack.enter_async_context(HttpClient(endpoints, credentials))
                startup = Startup(driver, client, http, provide, request.wait_s, say)
                await startup.prepare_cluster()
                await stack.enter_async_context(admitting_clients(client, SystemClock(), SystemRand()))
                watch = None
                if request.tries_dependencies:
                    watch = FaultLease(require_local(driver), SystemClock(), FaultOrder("discovery", "watch"), ALL_PODS)
                    await stack.enter_async_context(watch)
                hints += [] if request.allows_egress else [_CONFINED]
                for one in prerequisites:
                    await startup.install(one, is_prerequisite=True)
                given = Conditions(on_machines, await startup.install(application), slack=request.slack)
                running = _RunningApp(request, driver, client, startup, application, given, say)
                steps = await running.examine(stack, notes)
                if watch is not None:
                    steps = [*await running.plan_dependencies(watch), *steps]
        except (TimeoutError, NotWorkingError) as error:
            why = (
                error if isinstance(error, NotWorkingError) else "--budget was used up before the application was ready"
            )
            raise NotWorkingError("\n".join([str(why), *hints])) from None
        found = await running.play(steps, "app", notes)
        if request.proves:
            say(f"the result without the advice is in {found.folder / 'report.html'}")
            await running.prove(found)
        return found


class _RunningApp:
    """An application that has started on the temporary cluster."""

    def __init__(
        self, request: AppRequest, driver: ClusterDriver, client: GrpcClient, startup: Startup,
        application: Application, given: Conditions, say: Callable[[str], None],
    ) -> None:  # fmt: skip
        self._request, self._driver, self._client, self._startup = request, driver, client, startup
        self._original = self._applied = application.lasting
        self._given, self._say = given, say
        self._target = Target(())
        self._multiplied: set[str] = set()
        self._untested: list[str] = []
        #: The Services that users call. A URL that was guessed for a plain Service does not make it one of them.
        self._entrances: set[str] = set()

    async def examine(self, stack: AsyncExitStack, notes: list[str]) -> list[PlannedTrial]:
        """Find the workloads and URLs, and run the check. Return the trials, and add to ``notes`` what is left out."""
        request, driver, application = self._request, self._driver, self._original
        if application.may_generate:
            application = await with_generated(self._client, application, self._startup.earlier)
        routes, steps, left_out = _plan(request, application, on_machines=self._given.on_machines)
        finder = UrlFinder(driver, self._client, request.slack)
        self._entrances = {route.service for route in routes if request.urls or route.ingress or route.path}
        if routes:
            self._say(f"waiting for {some(list(shown_urls(route.url for route in routes).values()))}")
        urls = await finder.wait(routes, are_guessed=not request.urls)
        notes[:0] = [*finder.notes, *left_out, *dict.fromkeys(self._startup.notes)]
        if request.check:
            variables = await stack.enter_async_context(
                gateway(driver, next(iter(urls), None), lambda url: finder.locate(route_of(application, url)))
            )
            variables |= driver.environment() | qd_environment(driver)
            self._given = replace(self._given, check=request.check, environment=variables, has_urls=bool(urls))
            self._say(f"running {request.check}")
            if why := await check_without_fault(self._given):
                states = await pod_states(self._client, application.namespaces)
                raise NotWorkingError("\n".join([f"--check fails: {why}", *states]))
        facts = await observed_facts(driver, self._client, urls)
        facts |= {str(name): {"is_prerequisite": True} for name in self._startup.earlier}
        counts = {name: count for name, count in application.generated.items() if name.kind not in MESSAGES}
        self._target = Target((*application.workloads, *application.generated), tuple(urls), counts=counts, facts=facts)
        for name in application.workloads:
            own = replace(workload_facts(await read_workload(self._client, name)), **facts.get(str(name), {}))
            if split_evidence(str(name), own):
                self._given = replace(self._given, may_split_data=True)
        return steps

    async def plan_dependencies(self, watch: FaultLease) -> list[PlannedTrial]:
        """Return the chosen trials of dependencies. Raises ConfigError, or QuarterdeckError if there is none."""
        self._say("watching which workload calls which Service")
        found = await find_dependencies(
            self._driver, self._client, self._target, watch, self._untested, self._entrances
        )
        self._given, only = (
            replace(self._given, dependencies=found),
            list(filter(_names_dependency, self._request.only)),
        )
        return plan_steps(self._original, (), only, has_restic=False, dependencies=found)[0]

    async def play(self, steps: Sequence[PlannedTrial], name: str, notes: list[str]) -> runner.RunResult:
        """Play trials as one run with its own reports."""
        request, deadline_s = self._request, self._request.deadline_s - _ENDING_S
        return await runner.run(
            self._driver, [experiment_of(step, self._given) for step in steps], name=name, seed=request.seed,
            say=self._say, rates=Rates(path_timeout_s=request.slack * Rates().path_timeout_s), target=self._target,
            conductor=AppConductor(steps, self._given, notes, deadline_s, request.settle_s, self._untested),
        )  # fmt: skip

    async def prove(self, first: runner.RunResult) -> None:
        """Try the advice of a run, and add the outcome and the patch to its folder."""

        def result_of(run: runner.RunResult) -> AppResult:
            return explain(run.report, load(run.folder / "history.jsonl"))

        async def replay(steps: Sequence[PlannedTrial]) -> AppResult:
            run = await self.play(steps, "advice", [])
            return result_of(replace(run, folder=run.folder.rename(first.folder / run.folder.name)))

        self._given = replace(self._given, may_split_data=True)
        proof = await prove(result_of(first), self._change, replay)
        if proof.proven:
            write_private_text(first.folder / PATCH_FILE, patch_text(self._original, proof.proven))
        write_private_text(first.folder / "proof.json", json.dumps(proof.as_dict(), indent=2) + "\n")
        await asyncio.to_thread(write_all, first.folder, first.report)

    async def _change(self, causes: Sequence[TrialCause]) -> dict[str, set[str]]:
        """Give the cluster the manifests with these changes. Return the nodes of each workload when it is ready."""
        self._say(f"trying the advice for {some([f'{short(one.subject)} ({one.id})' for one in causes])}")
        old, self._applied = self._applied, patched(self._original, causes)
        least = {one.subject: one.patch["replicas"] for one in causes if "replicas" in one.patch}
        within_s = min(self._request.wait_s, self._request.deadline_s - _ENDING_S - time.monotonic())
        state = "no time was left"
        try:
            async with asyncio.timeout(within_s):
                await self._startup.apply([one for one in self._applied.objects if one not in old.objects])
                for name in (one for one in old.workloads if str(one) in self._multiplied - least.keys()):
                    kind, single = info_of(MESSAGES[name.kind]).as_type, {"spec": {"replicas": 1}}
                    await self._client.patch(kind, name.name, single, namespace=name.namespace)  # autoscalers are slow
                self._multiplied = set(least)
                while state := await self._unfinished(least):
                    await asyncio.sleep(_POLL_S)
        except TimeoutError:
            raise NotWorkingError(f"--wait or --budget was used up: {state}") from None
        if why := await check_without_fault(self._given):
            raise NotWorkingError(f"--check fails, so pods may keep their own data: {why}")
        nodes: dict[str, set[str]] = {}
        for pod in filter(is_live, (await self._client.list(Pod)).items):
            nodes.setdefault(str(workload_of(pod)), set()).add(pod.spec.nodeName)
        return nodes

    async def _unfinished(self, least: Mapping[str, int]) -> str:
        """Describe a rollout that is not complete, or a URL that fails. An autoscaler adds its pods a little later."""
        for name in self._applied.workloads:
            workload = await read_workload(self._client, name)
            text, is_complete = rollout_progress(workload)
            if not is_complete or pods_wanted(workload) < least.get(str(name), 0):
                return f"{name}: {text}"
        failures = await unanswered_urls(self._target.urls, self._driver, times=_ANSWERS)
        return described_failures((one.url for one in self._target.urls), failures)


def _plan(
    request: AppRequest, application: Application, *, on_machines: bool
) -> tuple[list[UrlRoute], list[PlannedTrial], list[str]]:
    """Return the routes to request, the trials, and sentences about what is left out. Raises ConfigError."""
    if len(request.urls) > URLS_MAX:
        raise ConfigError(f"--url was given {len(request.urls)} times, but the limit is {URLS_MAX}")
    routes = [route_of(application, url) for url in request.urls] or guess_routes(application)
    if not routes and not request.check:
        raise ConfigError("no request can be judged; give a workload a Service with a TCP port, or use --check")
    only = [one for one in request.only if not _names_dependency(one)]  # dependencies are not known yet
    steps, notes = ([], []) if request.only and not only else plan_steps(
        application, node_names(request.nodes, on_machines=on_machines), only,
        has_restic=shutil.which("restic") is not None,
        shared={name.namespace for one in request.prerequisites for name in one.workloads},
    )  # fmt: skip
    if len(routes) > URLS_MAX:
        notes.append(f"Only the first {URLS_MAX} of {len(routes)} URLs were requested.")
    if any(route.path for route in routes):
        notes.append("Requests for HTTPRoutes went straight to their Services, so no Gateway was tested.")
    return routes[:URLS_MAX], steps, notes


if __name__ == "__main__":
    asyncio.run(work_for_parent(_play_order))
