"""The inputs of a benchmark case: its settings, its programs, a place for its figures, and the display of
progress."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, TypeVar

from tools.bench.budget import BenchProgress, BenchSettings
from tools.bench.figures import Figures, percentile
from tools.bench.load import Sample
from tools.bench.peers import OURS, PEER, RELEASE, BenchCluster, started
from tools.bench.release import Release

__all__ = ["PORTS_APART", "BenchContext"]

T = TypeVar("T")

#: Distance between the first ports of two clusters that run at the same time.
PORTS_APART: Final = 500
_PORT_OFFSETS: Final = {OURS: 0, RELEASE: PORTS_APART // 2, PEER: PORTS_APART}
#: From this share of a core on, the load generator itself may limit a load.
_GENERATOR_BUSY: Final = 0.85
#: If calls of an open loop start later than this, the actual load differs from the requested one.
_LATE_S: Final = 0.02
_PERCENTILES: Final = ((0.5, "p50"), (0.99, "p99"))


@dataclass
class BenchContext:
    """The context of one case.

    Attributes:
        folder: the folder for the clusters of the case.
        port_base: first port of the clusters.
        kube_apiserver, kwok: the paths of these programs, or None if they are missing.
        release: the earlier release, if it is one of the sides.
        figures, release_figures: our figures with those of the usual competitor, and with those of the release.
        cautions: sentences with reasons to doubt a figure.
        skipped: the reason why all or a part of the case was left out, such as a missing program.
    """

    folder: Path
    settings: BenchSettings
    progress: BenchProgress
    say: Callable[[str], None]
    port_base: int
    kube_apiserver: str | None = None
    kwok: str | None = None
    release: Release | None = None
    figures: Figures = field(default_factory=Figures, init=False)
    release_figures: Figures = field(default_factory=Figures, init=False)
    cautions: dict[str, None] = field(default_factory=dict, init=False)
    skipped: str = field(default="", init=False)

    def store(
        self, kind: str, *, tls: bool = False, on_etcd: bool = False
    ) -> AbstractAsyncContextManager[BenchCluster]:
        """Start a new cluster of one side. With ``tls`` Quarterdeck also writes backups, as by default."""
        port_base, archive = self.port_base + _PORT_OFFSETS[kind], tls and kind != PEER
        return started(kind, self.folder, port_base, tls=tls, archive=archive, on_etcd=on_etcd, release=self.release)

    @asynccontextmanager
    async def stores(self, *, tls: bool = False) -> AsyncIterator[list[BenchCluster]]:
        """Start a new cluster of each side."""
        async with AsyncExitStack() as stack:
            yield [await stack.enter_async_context(self.store(kind, tls=tls)) for kind in self.settings.sides]

    def turns(self, systems: Sequence[T], rounds: int | None = None) -> list[T]:
        """Return the systems once for each round. Every other round has the reverse order."""
        numbers = range(self.settings.rounds if rounds is None else rounds)
        return [system for number in numbers for system in (reversed(systems) if number % 2 else systems)]

    def step(self, text: str) -> None:
        """Start the next step of the case, and print it with the remaining time."""
        self.progress.step()
        left = self.progress.left_s()
        about = f"{left / 60:.0f} min" if left >= 90 else f"{left:.0f} s"
        self.say(f"[{self.progress.number}/{self.progress.steps}, about {about} left] {text}")

    def note(self, peer: BenchCluster, name: str, value: float, unit: str, *, more_is_better: bool = False) -> None:
        self.note_side(peer.kind, name, value, unit, more_is_better=more_is_better)

    def note_side(self, kind: str, name: str, value: float, unit: str, *, more_is_better: bool = False) -> None:
        """Record a value of one side. Our values belong to both comparisons."""
        if kind != RELEASE:
            self.figures.note(kind == OURS, name, value, unit, higher_is_better=more_is_better)
        if kind != PEER and self.release is not None:
            self.release_figures.note(kind == OURS, name, value, unit, higher_is_better=more_is_better)

    def note_sample(self, peer: BenchCluster, what: str, sample: Sample, members_cpu_s: float) -> None:
        """Record throughput, latencies and processor time of a load.

        Raises:
            RuntimeError: calls failed, so the figures would be meaningless.
        """
        if sample.errors:
            raise RuntimeError(f"{peer.kind}, {what}: {len(sample.errors)} calls failed, such as {sample.errors[0]!r}")
        if not sample.late_s:  # the rate of an open loop is fixed, so it is not a result
            self.note(peer, f"{what}: throughput", sample.per_second, "/s", more_is_better=True)
        for share, label in _PERCENTILES:
            self.note(peer, f"{what}: {label}", percentile(sample.latencies_s, share) * 1000, "ms")
        per_call = 1000 * members_cpu_s / max(1, len(sample.latencies_s))
        self.note(peer, f"{what}: processor time of the members per call", per_call, "ms")
        self.check_generator(peer, what, sample)

    def check_generator(self, peer: BenchCluster, what: str, sample: Sample) -> None:
        """Record a caution if the load generator has limited a load."""
        if sample.generator_share >= _GENERATOR_BUSY:
            self.cautions[f"The load generator may have limited {peer.kind} in “{what}”."] = None
        if sample.late_s and percentile(sample.late_s, 0.99) >= _LATE_S:
            self.cautions[f"The latencies of {peer.kind} in “{what}” include delays of the load generator."] = None
