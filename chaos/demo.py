"""The experiments of ``qd chaos demo``, and its progress lines. ``chaos.report.story`` writes its result."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from chaos.experiment.file import Experiment, read
from chaos.faults.autoscaling import why_not
from chaos.run.actions import catalogue
from controlplane.qd.local_cluster.cluster import LocalCluster

__all__ = ["BriefProgress", "demo_experiments"]

#: Programs find these experiments by their positions in the JSON report, so a new one goes to the end.
_ORDER: Final = ("leader-kill", "store-leader-kill", "node-kill", "scaling", "noisy-program", "disaster", "autoscaling")
#: The start of the line with which the runner announces an experiment.
_ANNOUNCEMENT: Final = "experiment: "
#: The starts of the runner's lines about problems, and about the clean-up after Ctrl-C.
_PROBLEMS: Final = (
    "unexpected:", "impossible:", "undoing", "faults are left:", "some keys may be left", "starting ", "keeping ",
    "warning:",
)  # fmt: skip


def demo_experiments(local: LocalCluster) -> tuple[list[Experiment], dict[str, str]]:
    """Return the experiments of the three promises for this cluster, and the reason for each one that is left out."""
    known, why = catalogue(), why_not(local)
    left_out = {} if why is None else {"autoscaling": why}
    found = [read(name, known) for name in _ORDER if name not in left_out]
    return [each for each in found if each.settings.store in ("", local.spec.store_kind)], left_out


class BriefProgress:
    """Takes the lines of a run, and prints only the start of each experiment and the problems. ``step`` is the newest
    of the other lines, for the live view."""

    def __init__(self, experiments: Sequence[Experiment], write: Callable[[str], None]) -> None:
        self._headings = {
            f"{_ANNOUNCEMENT}{experiment.name}": f"[{number}/{len(experiments)}] {experiment.title}"
            for number, experiment in enumerate(experiments, start=1)
        }
        self._write = write
        self.step = ""

    def __call__(self, text: str) -> None:
        """Take one line of the run."""
        if text in self._headings:
            self.step = ""
            self._write(self._headings[text])
        elif text.startswith(_PROBLEMS):
            self._write(text)
        else:
            self.step = text
