"""``qd forecast`` shows what happens if a machine or a zone fails, or is drained. It only reads."""

from __future__ import annotations

import asyncio
import gc
import json
import logging
import os
import shlex
import signal
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import click
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn

from controlplane.base.clock import SystemClock
from controlplane.base.formats.text import printable
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.qd.cli.status import ask_replicas
from controlplane.qd.cli_common.common import (
    EXIT_REFUSED,
    EXIT_UNREACHABLE,
    Client,
    CliSettings,
    coroutine,
    err,
    fail,
    settings_of,
)
from controlplane.qd.forecast.majority import VotingReplicas
from controlplane.qd.forecast.objects import ClusterObjects, read_objects
from controlplane.qd.forecast.predict import predict, predict_cooperatively
from controlplane.qd.forecast.result import Effect, Forecast, PlaceForecast, Severity, some

__all__ = ["announce_drain", "forecast", "lines"]

log = logging.getLogger("quarterdeck.forecast")

#: The overview shows this many machines and zones, findings for each, and lines of each kind of caveat.
_PLACES_MAX, _EFFECTS_MAX, _CAVEATS_MAX = 12, 8, 3
#: A drain waits this long for its forecast.
_BEFORE_DRAIN_S: Final = 10.0
_FAULTS: Final = {"failure": "fails", "drain": "drained", "both": "either"}
_MARKS: Final = {Severity.LASTING: "!", Severity.TEMPORARY: "~", Severity.NOTE: " "}


@click.command()
@click.argument("names", nargs=-1, metavar="[NODE|ZONE]...")
@click.option("--output", "-o", type=click.Choice(["text", "json"]), default="text", help="Output format.")
@click.option("--lasting", is_flag=True, help="Leave out what the cluster repairs by itself.")
@click.option("--verbose", "-v", is_flag=True, help="Show all findings and caveats.")
@click.option("--check", is_flag=True, help="Exit with 1 if a fault would do harm.")
@click.option("--kubeconfig", type=click.Path(exists=True, dir_okay=False), help="Read any Kubernetes, with kubectl.")
@click.option("--context", "kube_context", metavar="NAME", help="The context of the kubeconfig.")
@click.option(
    "--file", "-f", "files", multiple=True, type=click.Path(exists=True, allow_dash=True, path_type=Path),
    help="Read a saved dump: the output of kubectl get -o yaml or json, or of kubectl cluster-info dump.",
)  # fmt: skip
@click.pass_context
@coroutine
async def forecast(
    context: click.Context, /, names: Sequence[str], output: str, lasting: bool, check: bool, **source: Any
) -> None:
    """Show what happens if a machine or a zone fails, or is drained. This changes nothing.

    The forecast names Services without endpoints, pods that fit nowhere, stranded volumes, budgets that block a drain,
    and a lost majority. It covers all namespaces. Name machines or zones to see all of their findings.

    If qd finds no cluster of its own, it reads the cluster of the variable KUBECONFIG, which may be any Kubernetes.
    The exit code is 1 if the forecast is incomplete.
    """
    settings, is_verbose = settings_of(context), source.pop("verbose", False)
    context.call_on_close(partial(gc.set_threshold, *gc.get_threshold()))
    gc.set_threshold(200_000)  # nearly all objects live until the end
    interrupt = signal.default_int_handler  # unlike asyncio's handler, it interrupts a computation
    signal.signal(signal.SIGINT, interrupt)
    context.call_on_close(partial(signal.signal, signal.SIGTERM, signal.signal(signal.SIGTERM, interrupt)))
    if any(source.values()) or (os.environ.get("KUBECONFIG") and not settings.has_cluster()):
        objects, control_plane = await _read_foreign(**source), VotingReplicas.of([])
        command = _foreign_command(**source)
    else:
        command = f"{settings.command_line()} forecast"
        async with settings.connected() as client:
            objects, control_plane = await read_own(settings, client)
    columns = (TextColumn("machines and zones"), BarColumn(), MofNCompleteColumn())
    with Progress(*columns, console=err, transient=True, disable=not err.is_terminal) as progress:
        task = progress.add_task("forecast", total=None)
        found = predict(
            objects, control_plane, SystemClock().wall_ms(), names,
            on_progress=lambda done, total: progress.update(task, completed=done, total=total),
        )  # fmt: skip
    if source["files"]:
        seen = some(sorted({pod.metadata.namespace for pod in objects.lists[Pod]}), _PLACES_MAX) or "none"
        found = replace(found, notes=(f"the dump has the pods of these namespaces: {seen}", *found.notes))
    if lasting:
        places = (replace(one, failure=_lasting(one.failure), drain=_lasting(one.drain)) for one in found.places)
        found = replace(found, places=tuple(places))
    if output == "json":
        click.echo(json.dumps(found, indent=2, default=lambda one: {key: getattr(one, key) for key in one.__slots__}))
    else:
        text = lines(found, is_overview=not (names or is_verbose), only_lasting=lasting, command=command)
        click.echo("\n".join(map(printable, text)))
    harms = (one.severity is not Severity.NOTE for place in found.places for one in (*place.failure, *place.drain))
    if found.unread or (check and any(harms)):
        context.exit(EXIT_REFUSED)


def _foreign_command(kubeconfig: str | None, kube_context: str | None, files: Sequence[Path]) -> str:
    """Return the command that reads the same cluster or dump again."""
    options = (("--kubeconfig", kubeconfig), ("--context", kube_context), *(("-f", file) for file in files))
    words = ["qd", "forecast", *(word for flag, value in options if value for word in (flag, str(value)))]
    variable = None if files or kubeconfig else os.environ.get("KUBECONFIG")
    return shlex.join(["env", f"KUBECONFIG={variable}", *words] if variable else words)


async def _read_foreign(kubeconfig: str | None, kube_context: str | None, files: Sequence[Path]) -> ClusterObjects:
    from controlplane.qd.forecast import sources  # a slow import: aiohttp

    options = [f"--{name}={value}" for name, value in (("kubeconfig", kubeconfig), ("context", kube_context)) if value]
    if files and options:
        raise click.UsageError("--file reads no cluster, so leave out --kubeconfig and --context")
    try:
        return sources.read_dump(files) if files else await sources.read_through_kubectl(options)
    except sources.NoAnswerError as error:
        fail(str(error), EXIT_UNREACHABLE)


def _lasting(effects: Sequence[Effect]) -> tuple[Effect, ...]:
    return tuple(one for one in effects if one.severity is Severity.LASTING)


async def read_own(settings: CliSettings, client: Client) -> tuple[ClusterObjects, VotingReplicas]:
    """Read the objects and the voting replicas of a Quarterdeck cluster."""
    control_plane = await _control_plane(settings)
    return await read_objects(client, has_majority=not control_plane.loss()), control_plane


async def _control_plane(settings: CliSettings) -> VotingReplicas:
    if settings.connect is not None:  # such a client offers only the resource API
        return VotingReplicas.of([])
    endpoints = settings.resolve_endpoints()
    answers, _ = await ask_replicas(endpoints, settings.credentials())
    local = settings.local_at(endpoints)
    # In a local cluster, replica i shares zone i with some nodes.
    zones = {one.name: f"zone-{number}" for number, one in enumerate(local.spec.replicas if local else (), 1)}
    return VotingReplicas.of(list(answers.values()), zones)


async def announce_drain(settings: CliSettings, client: Client, node: str, *, moves_volumes: bool) -> None:
    """Print the forecast for the drain of a node to standard error, or the reason why there is none."""
    try:
        async with asyncio.timeout(_BEFORE_DRAIN_S):
            read, now_ms = await read_own(settings, client), SystemClock().wall_ms()
            found = await predict_cooperatively(*read, now_ms, [f"node/{node}"], moves_volumes=moves_volumes)
    except TimeoutError:
        command = f"{settings.command_line()} forecast {shlex.quote(node)}"
        err.print(f"no forecast: it takes more than {_BEFORE_DRAIN_S:g} s; run {command}")
    except Exception as error:  # not even a bug of the forecast may stop a drain
        log.debug("event=forecast_failed", exc_info=True)
        err.print(f"no forecast: {str(error) or type(error).__name__}")
    else:
        effects = [one.message for one in found.places[0].drain]
        for text in (*(effects or [f"{_all_clear(found)} for the drain of {node}"]), *found.unread):
            err.print(f"forecast: {printable(text)}")


def lines(
    found: Forecast, *, is_overview: bool, only_lasting: bool = False, command: str = "qd forecast"
) -> Iterator[str]:
    """Format a forecast. An overview has limits, and shows the machines with lasting findings first."""
    command += " --lasting" if only_lasting else ""
    nodes = {one.name: one.merged() for one in found.places if one.kind == "node"}
    troubled = [one for one in found.places if one.failure or one.drain]
    twins = [one for one in troubled if one.kind == "zone" and len(one.nodes) == 1]
    twins = [one for one in twins if nodes.get(one.nodes[0]) == one.merged()]
    shown = [one for one in troubled if one not in twins]
    hidden: list[PlaceForecast] = []
    if is_overview:
        shown.sort(key=lambda one: not _lasting((*one.failure, *one.drain)))
        shown, hidden = shown[:_PLACES_MAX], shown[_PLACES_MAX:]
    for place in shown:
        yield _title(place)
        effects = place.merged()
        for fault, effect in effects[: _EFFECTS_MAX if is_overview else None]:
            yield f"  {_FAULTS[fault]:<7} {_MARKS[effect.severity]} {effect.message}"
        if is_overview and len(effects) > _EFFECTS_MAX:
            yield f"  and {len(effects) - _EFFECTS_MAX} more: {command} {shlex.quote(place.name)}"
    if twins:
        yield f"Zones like their only node: {some([f'{one.name} ({one.nodes[0]})' for one in twins], _PLACES_MAX)}"
    if hidden:
        yield f"Further findings for {some([one.name for one in hidden], _PLACES_MAX)}: {command} -v"
    if calm := [one.name for one in found.places if not (one.failure or one.drain)]:
        yield f"{_all_clear(found, only_lasting=only_lasting).capitalize()}: {some(calm, _PLACES_MAX)}"
    if not found.places:
        yield "The cluster has no nodes"
    most = _CAVEATS_MAX if is_overview else None
    yield from (f"incomplete: {text}" for text in found.unread[:most])
    yield from (f"note: {text}" for text in found.notes[:most])
    if most and (found.unread[most:] or found.notes[most:]):
        yield f"All {len(found.unread) + len(found.notes)} caveats: {command} -v"
    if shown:
        yield "(! lasts until the machine returns or you act; ~ the cluster repairs it)"


def _title(place: PlaceForecast) -> str:
    if place.kind == "zone":
        return f"{place.name} (zone of {some(list(dict.fromkeys((*place.nodes, *place.replicas))))})"
    return f"{place.name} (control-plane replica)" if place.kind == "replica" else place.name


def _all_clear(found: Forecast, *, only_lasting: bool = False) -> str:
    text = "no lasting findings" if only_lasting else "no findings"
    return f"{text} in what could be read" if found.unread else text
