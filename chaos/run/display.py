"""The live view of a run in a terminal: the replicas, the active faults, and the rate of acknowledged writes.

If the output is not a terminal, nothing is drawn and only the run's own lines are printed.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from chaos.cluster.cluster import TestCluster
from chaos.run.observers import ReplicaObserver, ReplicaView
from chaos.workload.load import Load

__all__ = ["Display", "Frame", "FrameSource", "curve", "render", "timed_printer"]

_EVERY_S: Final = 0.25
_SAMPLES: Final = 72
_BARS: Final = " ▁▂▃▄▅▆▇█"
_NONE: Final = "x"
_STYLES: Final = {"leader": "bold green", "follower": "green", "candidate": "yellow", "silent": "bold red"}


@dataclass(frozen=True, slots=True)
class Frame:
    """The data of one refresh of the live view. ``writes`` has the number of acknowledged writes in each quarter of a
    second, the newest last."""

    experiment: str
    n: int
    leader: str | None
    replicas: Sequence[ReplicaView]
    faults: Sequence[str]
    pods_ready: int
    pods_wanted: int
    writes: Sequence[int]


@dataclass(frozen=True, slots=True)
class FrameSource:
    """Collects the data for the live view. ``current`` returns the name of the current experiment and the number of its
    trial."""

    cluster: TestCluster
    lookout: ReplicaObserver
    load: Load
    current: Callable[[], tuple[str, int]]

    def frame(self, writes: Sequence[int]) -> Frame:
        """Return the data of this moment."""
        experiment, n = self.current()
        return Frame(
            experiment, n, self.lookout.leader()[0], self.lookout.views(),
            [entry.injection.says for entry in reversed(self.cluster.undo.entries)],
            len(self.cluster.pods.ready()), self.cluster.seen.wanted, list(writes),
        )  # fmt: skip


def curve(writes: Sequence[int]) -> str:
    """Return one character for each sample: a bar relative to the highest sample, or a cross for a sample without
    writes, so that gaps are visible."""
    most = max(writes, default=0)
    if not most:
        return _NONE * len(writes)
    return "".join(_NONE if not count else _BARS[max(1, round(count / most * (len(_BARS) - 1)))] for count in writes)


def render(frame: Frame) -> RenderableType:
    """Render the live view."""
    table = Table(box=None, pad_edge=False, header_style="dim")
    for heading in ("REPLICA", "ROLE", "TERM", "REVISION", "APPLIED"):
        table.add_column(heading, justify="left" if heading in {"REPLICA", "ROLE"} else "right", min_width=9)
    for view in frame.replicas:
        table.add_row(
            f"{'* ' if view.name == frame.leader else '  '}{view.name}",
            Text(view.role, style=_STYLES.get(view.role, "")),
            str(view.term), str(view.revision or "-"), str(view.applied_index or "-"),
        )  # fmt: skip
    per_s = sum(frame.writes[-4:])
    faults = Text("; ".join(frame.faults) or "none", style="bold red" if frame.faults else "dim")
    return Group(
        Text(f"{frame.experiment}, trial {frame.n}", style="bold"),
        table,
        Text.assemble("active faults: ", faults),
        Text(f"pods ready: {frame.pods_ready}/{frame.pods_wanted}   writes acknowledged: {per_s}/s"),
        Text(curve(frame.writes), style="cyan"),
    )


class Display:
    """Draws a run on a console if the console is a terminal. ``caption`` returns a line to show below the view."""

    def __init__(self, console: Console, caption: Callable[[], str] = str) -> None:
        self._console, self._caption = console, caption

    @asynccontextmanager
    async def following(self, frames: FrameSource) -> AsyncIterator[None]:
        """Draw until the context is left."""
        if not self._console.is_terminal:
            yield
            return
        task = asyncio.create_task(self._draw(frames))
        try:
            yield
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def _draw(self, frames: FrameSource) -> None:
        writes: deque[int] = deque(maxlen=_SAMPLES)
        before = frames.load.board.acknowledged_total
        with Live(console=self._console, refresh_per_second=4, transient=True) as live:
            while True:
                now = frames.load.board.acknowledged_total
                writes.append(now - before)
                before = now
                live.update(Group(render(frames.frame(writes)), *map(Text, filter(None, [self._caption()]))))
                await asyncio.sleep(_EVERY_S)


def timed_printer(console: Console) -> Callable[[str], None]:
    """Return a function that prints lines. Each line starts with the seconds since this call."""
    began = time.monotonic()

    def say(text: str) -> None:
        console.print(f"{time.monotonic() - began:6.2f}  {text}", markup=False)

    return say
