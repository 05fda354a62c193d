"""The context of the benchmark cases: both clusters, the amount of measurements, the collected figures, and the display
of progress.

It also records facts that are needed to interpret the figures: how busy the machine was before each case, and how much
processor time the load generator used.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import psutil

from tools.bench.budget import BenchProgress, BenchSettings
from tools.bench.figures import Figures, percentile
from tools.bench.load import Sample
from tools.bench.peers import OURS, BenchCluster

__all__ = ["BenchContext", "Conditions"]

#: From this share of a core on, the load generator itself may limit a load.
_GENERATOR_BUSY: Final = 0.85
#: If calls of an open loop start later than this, the actual load differs from the requested one.
_LATE_S: Final = 0.02
_LOOK_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class Conditions:
    """The state of the machine at the start of a case. ``load_average`` covers the last minute, so it includes earlier
    measurements. ``busy`` is the share of the processors that was used in one second without measurements."""

    case: str
    load_average: float
    busy: float


@dataclass
class BenchContext:
    """The context that every case receives.

    Attributes:
        running: both clusters, for cases that only add load. Each case runs on both of them in turn. It is None while a
            case has its own clusters.
        folder: folder for clusters that a case starts itself.
        port_base: first port of the clusters.
        kube_apiserver: path of that program. If it is None, Kubernetes' API is measured only on our store.
        kwok: path of that program, if it was named.
        generator: processor use of the load generator, one figure for each load.
        cautions: reasons to doubt a figure.
        skipped: case -> the reason why all or a part of it was left out, such as a missing program.
        remarks: situation -> its memory and its busiest process.
    """

    running: tuple[BenchCluster, BenchCluster] | None
    folder: Path
    settings: BenchSettings
    progress: BenchProgress
    say: Callable[[str], None]
    port_base: int
    kube_apiserver: str | None = None
    kwok: str | None = None
    figures: Figures = field(default_factory=Figures)
    generator: Figures = field(default_factory=Figures)
    conditions: list[Conditions] = field(default_factory=list)
    cautions: dict[str, None] = field(default_factory=dict)
    skipped: dict[str, str] = field(default_factory=dict)
    remarks: dict[str, str] = field(default_factory=dict)

    async def begin(self, case: str) -> float:
        """Start a case, and first record how busy the machine is. Return the time limit of the case in seconds."""
        self.progress.begin(case)
        psutil.cpu_percent()
        await asyncio.sleep(_LOOK_S)
        self.conditions.append(Conditions(case, os.getloadavg()[0], psutil.cpu_percent() / 100))
        return self.progress.limit_s()

    def step(self, text: str) -> None:
        """Start the next step of the case, and print it with the remaining time."""
        self.progress.step()
        left = self.progress.left_s()
        about = f"{left / 60:.0f} min" if left >= 90 else f"{left:.0f} s"
        self.say(f"[{self.progress.number}/{self.progress.steps}, about {about} left] {text}")

    def note(self, peer: BenchCluster, name: str, value: float, unit: str, *, more_is_better: bool = False) -> None:
        self.figures.note(peer.kind == OURS, name, value, unit, higher_is_better=more_is_better)

    @property
    def pair(self) -> tuple[BenchCluster, BenchCluster]:
        """Our cluster and the peer."""
        assert self.running is not None
        return self.running

    def turns(self, rounds: int | None = None) -> list[BenchCluster]:
        """Return our cluster and the peer in alternating order, for this number of rounds or for that of the
        settings."""
        first, second = self.pair
        rounds = self.settings.rounds if rounds is None else rounds
        return [p for i in range(rounds) for p in ((first, second) if i % 2 == 0 else (second, first))]

    def note_sample(self, peer: BenchCluster, what: str, sample: Sample, members_cpu_s: float) -> None:
        """Record throughput, latencies and processor time of a load.

        Raises:
            RuntimeError: calls failed, so the figures would be meaningless.
        """
        if sample.errors:
            raise RuntimeError(f"{peer.kind}, {what}: {len(sample.errors)} calls failed, such as {sample.errors[0]!r}")
        if not sample.late_s:  # the rate of an open loop is fixed, so it is not a result
            self.note(peer, f"{what}: throughput", sample.per_second, "/s", more_is_better=True)
        shares = ((0.5, "p50"), (0.99, "p99"), (0.999, "p99.9")) if sample.late_s else _PERCENTILES
        for share, label in shares:
            self.note(peer, f"{what}: {label}", percentile(sample.latencies_s, share) * 1000, "ms")
        per_call = 1000 * members_cpu_s / max(1, len(sample.latencies_s))
        self.note(peer, f"{what}: processor time of the members per call", per_call, "ms")
        self.note_generator(peer, what, sample)

    def note_generator(self, peer: BenchCluster, what: str, sample: Sample) -> None:
        """Record how much processor time the load generator used, and how late its calls started."""
        ours = peer.kind == OURS
        self.generator.note(ours, f"{what}: share of a core", 100 * sample.generator_share, "%", higher_is_better=False)
        if sample.generator_share >= _GENERATOR_BUSY:
            share = f"the generator used {sample.generator_share:.0%} of its core; the system may do more than this"
            self.cautions[f"{what}, {peer.kind}: {share}"] = None
        if sample.late_s:
            late = percentile(sample.late_s, 0.99)
            self.generator.note(ours, f"{what}: calls begun late, p99", late * 1000, "ms", higher_is_better=False)
            if late >= _LATE_S:
                text = f"one call in a hundred began {late * 1000:.0f} ms late or more; its latency includes that"
                self.cautions[f"{what}, {peer.kind}: {text}"] = None


_PERCENTILES: Final = ((0.5, "p50"), (0.99, "p99"), (1.0, "slowest"))
