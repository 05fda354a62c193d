"""Deliberately broken replicas, on which experiments must fail. The processes, faults and workload are real.

A build is a folder with a ``sitecustomize.py``. Python runs that file before the replica's program if the folder is in
PYTHONPATH. The production packages do not know of it, so nobody can enable it by mistake.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from chaos.cluster.local import LocalDriver
from chaos.experiment import file as experiment
from chaos.judge.checks.stateful import NEVER_TWO
from chaos.run.actions import catalogue
from chaos.run.runner import RunResult, run
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import ARCHIVE, plan
from controlplane.qd.procedures.bring_up import bring_up

__all__ = ["BUILDS", "MACHINE_BUILDS", "Build", "play", "start"]

_HERE: Final = Path(__file__).parent
_WEB: Final = _HERE.parents[1] / "examples" / "web.yaml"


@dataclass(frozen=True, slots=True)
class Build:
    """A broken build. ``plays``: the experiment that must fail on it. ``because``: the rule that is broken."""

    folder: str
    plays: str
    because: str

    @property
    def path(self) -> Path:
        """The folder for PYTHONPATH."""
        return _HERE / self.folder


#: The builds by name.
BUILDS: Final = {
    build.folder.replace("_", "-"): build
    for build in (
        Build("forgets_the_tail", "power-cut", "no acknowledged write lost"),
        Build("stale_reads", "leader-isolated", "revisions follow real time"),
        Build("replaces_at_once", "stateful-cut-off", NEVER_TWO),
        Build("impatient_with_kubelets", "kubelet-kill", "the cluster did what the experiment expects"),
        Build("no_admission", "list-flood", "99 % of Lease renewals answered within 1 s"),
    )
}
#: The builds for test machines, by name. A run on machines uses a build if it has the build's folder in PYTHONPATH.
MACHINE_BUILDS: Final = {
    "ignores-lost-machines": _HERE / "ignores_lost_machines",
    "waits-for-a-deaf-holder": _HERE / "waits_for_a_deaf_holder",
}


def start(build: Build, root: Path, *, port_base: int, hosts: str) -> LocalCluster:
    """Start three broken replicas with correct agents. Replicas that are restarted through the returned object are
    broken again.

    Call its ``down`` method at the end."""
    cluster = LocalCluster.create(
        root, plan(replicas=3, nodes=3, port_base=port_base, tls=True, hosts=hosts, archive=ARCHIVE)
    )
    cluster.sources = {f"r{n}": build.path for n in (1, 2, 3)}
    try:
        cluster.prepare()
        for name in cluster.names:
            cluster.start(name)
    except BaseException:
        cluster.down()
        raise
    return cluster


async def play(build: Build, root: Path, *, port_base: int, hosts: str, say: Callable[[str], None]) -> RunResult:
    """Start a cluster with this build, run the build's experiment on it, and stop the cluster.

    Raises:
        QuarterdeckError: the cluster did not start.
    """
    cluster = start(build, root, port_base=port_base, hosts=hosts)
    try:
        served = await bring_up(
            root, replicas=3, nodes=3, port_base=port_base, store="embedded", tls=True, hosts=hosts, manifest=_WEB
        )
        served.sources = cluster.sources
        chosen = experiment.read(build.plays, catalogue())
        return await run(LocalDriver(served), [chosen], name=build.plays, seed=1, say=say)
    finally:
        cluster.down()
