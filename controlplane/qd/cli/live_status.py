"""``qd status --watch`` shows the contents of the console's page as text."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final

import click
from rich.console import Console
from rich.live import Live as Display
from rich.text import Text

from controlplane.base.clock import SystemClock, run_until_first
from controlplane.base.formats.text import printable
from controlplane.qd.cli_common.common import CliSettings
from controlplane.qd.cli_common.tables import table
from controlplane.qd.console.live_view import live_view
from controlplane.qd.console.machine import state_of

__all__ = ["follow", "line", "screen"]

_PERIOD_S: Final = 0.25
_PERIOD_PIPED_S: Final = 1.0

_BARS: Final = "▁▂▃▄▅▆▇█"
#: Length of the displayed curves, in seconds.
_SECONDS: Final = 60
_PROBLEMS_MAX: Final = 5


async def follow(settings: CliSettings, *, as_json: bool = False) -> None:
    """Show the status until cancelled. A terminal shows everything. If the output is piped, one line is printed every
    second."""
    clock, terminal = SystemClock(), Console(highlight=False)

    async def show() -> None:
        while as_json:
            await clock.sleep(_PERIOD_PIPED_S)
            now = live.sections()
            click.echo(json.dumps({"at_ms": clock.wall_ms(), **now["serving"], "replicas": now["replicas"]}))
        if not terminal.is_terminal:
            while True:
                await clock.sleep(_PERIOD_PIPED_S)
                click.echo(f"{_time(clock.wall_ms())} {line(live.sections())}")
        with Display(console=terminal, auto_refresh=False, vertical_overflow="crop") as display:
            while True:
                display.update(Text(screen(live.sections())), refresh=True)
                await clock.sleep(_PERIOD_S)

    local = settings.local_at(settings.resolve_endpoints())
    async with live_view(settings, None if local is None else partial(state_of, local.root), forecasts=False) as live:
        with live.watched():
            await run_until_first(live.run(), show())


def line(sections: Mapping[str, Any]) -> str:
    """Format only whether the cluster serves, for a file or another program."""
    serving, replicas = sections["serving"], sections["replicas"]
    return f"serves={_serves(serving)} leader={replicas.get('leader') or 'none'} longest_pause={_longest(serving)}"


def screen(sections: Mapping[str, Any]) -> str:
    """Format the whole status. Whether the cluster serves comes first."""
    serving, replicas, nodes = sections["serving"], sections["replicas"], sections.get("nodes") or {}
    curves = sections["curves"]
    leader, term = replicas.get("leader"), replicas.get("term")
    trouble, as_of_ms = replicas.get("trouble"), (sections.get("access") or {}).get("as_of_ms")
    at = f" at {_time(serving['longest_at_ms'])}" if serving["longest_at_ms"] else ""
    answer: tuple[str, ...] = (
        f"serves     {_serves(serving)}{': ' + serving['refused'] if serving['refused'] else ''}",
        f"leader     {f'{leader} in term {term}' if leader else 'none'}",
        f"pause      {_longest(serving)} was the longest time between two small writes{at}",
        f"at risk    {replicas.get('data_at_risk') or 'unknown'}",
    )
    if trouble:
        answer = (f"{trouble['kind']}: {trouble['says']}", *answer)
    parts = [
        "\n".join(map(printable, answer)),
        "\n".join(
            printable(f"! {row['text']}") for row in sections.get("problems", {}).get("rows", ())[:_PROBLEMS_MAX]
        ),
        f"writes/s   {_curve(curves['writes'])}\npause      {_curve(curves['pause_s'])}",
        table(
            ["REPLICA", "ROLE", "TERM", "BEHIND"],
            [
                [f"{'*' if row['name'] == leader else ' '} {row['name']}", row["role"] or "silent", *map(_cell, of)]
                for row in replicas.get("rows", ())
                for of in [(row["term"], row["behind"])]
            ],
        ),
        f"nodes as of {_time(as_of_ms)}: without a majority, newer changes are unknown" if as_of_ms else "",
        table(
            ["NODE", "STATUS", "READY"],
            [[row["name"], row["status"], _ready(row["pods"])] for row in nodes.get("rows", ())],
        ),
        "\n".join(f"{_time(mark['at_ms'])}   {printable(mark['what'])}" for mark in curves["marks"][-5:]),
    ]
    return "\n\n".join(part for part in parts if part)


def _serves(serving: Mapping[str, Any]) -> str:
    if serving["serves"] is None:
        return "?"
    return "yes" if serving["serves"] else f"no, for {serving['waiting_s'] or 0:g} s"


def _longest(serving: Mapping[str, Any]) -> str:
    return "?" if serving["longest_s"] is None else f"{serving['longest_s']:.2f} s"


def _time(at_ms: int) -> str:
    return f"{datetime.fromtimestamp(at_ms / 1000, UTC).astimezone():%H:%M:%S}"


def _cell(value: int | None) -> str:
    return "-" if value is None else str(value)


def _ready(pods: Mapping[str, Any]) -> str:
    return f"{pods['ready']}/{len(pods['rows']) + pods['more']}"


def _curve(values: Sequence[float | None]) -> str:
    shown = values[-_SECONDS:]
    most = max((value for value in shown if value is not None), default=0.0)
    bars = "".join(" " if value is None else _BARS[round(7 * value / most) if most else 0] for value in shown)
    return f"{bars:>{_SECONDS}}  at most {most:g}"
