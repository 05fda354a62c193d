"""One run of ``qd chaos app``, from the manifests to the report."""

from __future__ import annotations

import asyncio
import math
import shutil
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from chaos.app.cluster import FOLDER, ClusterSize, node_names, own_folder, temporary_cluster
from chaos.app.conductor import AppConductor, check_without_fault
from chaos.app.discovery import UrlRoute, guess_routes, route_of, with_probe_services
from chaos.app.gateway import gateway, qd_environment
from chaos.app.images import provide_images
from chaos.app.manifests import Application
from chaos.app.obstacles import NotWorkingError
from chaos.app.plan import Conditions, experiment_of, plan_steps
from chaos.app.startup import Startup
from chaos.app.volumes import with_own_volumes
from chaos.cluster.target import Target
from chaos.run import runner
from chaos.run.commands import cluster_environment
from chaos.workload.load import Rates
from chaos.workload.urls import URLS_MAX
from controlplane.base.errors import ConfigError
from controlplane.client import GrpcClient
from controlplane.local.hosts import missing as hosts_missing

__all__ = ["AppRequest", "run_session"]

#: The part of ``--budget`` that is set aside for the report and the removal of the cluster.
_ENDING_S: Final = 6.0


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


async def run_session(request: AppRequest, say: Callable[[str], None]) -> runner.RunResult:
    """Start the application on a temporary cluster, play the trials, and remove the cluster.

    Raises:
        ConfigError: the request is invalid. No cluster was started, unless only a server could find the error.
        NotWorkingError: the application does not work without faults, or not within the budget.
        QuarterdeckError: the cluster could not be set up.
    """
    root = request.folder / FOLDER
    host_paths = root / "host-paths"
    application = with_own_volumes(with_probe_services(request.application), host_paths)
    no_machines = hosts_missing() if request.may_use_machines else "--no-machines was given"
    on_machines = no_machines is None
    routes, notes = _routes(application, request.urls)
    names = node_names(request.nodes, on_machines=on_machines)
    steps, impossible = plan_steps(application, names, request.only, has_restic=shutil.which("restic") is not None)
    notes += [*impossible, *(f"{note[0].upper()}{note[1:]}." for note in application.notes)]
    if not on_machines:
        notes.append(
            f"No test machines ({no_machines}): unplug only kills a node's processes, and requests bypass Ingresses."
        )
    for note in notes:
        say(note)
    deadline_s = request.deadline_s - _ENDING_S
    async with AsyncExitStack() as stack:
        stack.enter_context(own_folder(root, say))
        host_paths.mkdir(mode=0o711)
        try:
            async with asyncio.timeout(min(deadline_s - time.monotonic(), 1e9)):
                archives, registries = request.images or request.folder / "images", request.folder / "registries.yaml"
                await provide_images(root, application.images, archives=archives, registries=registries, say=say)
                local = await stack.enter_async_context(
                    temporary_cluster(
                        root, request.nodes, on_machines=on_machines, has_images=bool(application.images), say=say
                    )
                )
                client = GrpcClient(local.spec.endpoints, credentials=local.credentials())
                startup = Startup(local, await stack.enter_async_context(client), application, say)
                await startup.prepare_cluster()
                await startup.apply()
                given = Conditions(on_machines, await startup.wait_for_pods(request.wait_s), slack=request.slack)
                urls = await startup.wait_for_urls(routes, are_guessed=not request.urls, slack=request.slack)
                if request.check:
                    variables = await stack.enter_async_context(
                        gateway(local, urls[0], lambda url: startup.locate(route_of(application, url)))
                    )
                    variables |= cluster_environment(local) | qd_environment(local)
                    given = replace(given, check=request.check, environment=variables)
                    say(f"running {request.check}")
                    if why := await check_without_fault(given):
                        raise NotWorkingError(f"--check fails: {why}")
        except TimeoutError:
            raise NotWorkingError("--budget was used up before the application was ready") from None
        return await runner.run(
            local, [experiment_of(step, given) for step in steps], name="app", seed=request.seed, say=say,
            rates=Rates(path_timeout_s=request.slack * Rates().path_timeout_s),
            target=Target(tuple(application.workloads), tuple(urls)),
            conductor=AppConductor(steps, given, [*notes, *startup.notes], deadline_s),
        )  # fmt: skip


def _routes(application: Application, urls: Sequence[str]) -> tuple[list[UrlRoute], list[str]]:
    """Return the routes to request, and a sentence about those beyond the limit. Raises ConfigError."""
    if len(urls) > URLS_MAX:
        raise ConfigError(f"--url was given {len(urls)} times, but the limit is {URLS_MAX}")
    routes = [route_of(application, url) for url in urls] or guess_routes(application)
    if not routes:
        raise ConfigError("no request can be judged; give a workload a Service with a TCP port, or a readiness probe")
    beyond = [f"Only the first {URLS_MAX} of {len(routes)} URLs were requested."] if len(routes) > URLS_MAX else []
    return routes[:URLS_MAX], beyond
