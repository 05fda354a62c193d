"""Play generated pods on a real kubelet and on our agents. Exit with 1 if an unexplained difference remains.

A difference is shown as the steps (>), the runtime and the main facts of the kubelet's pod (<), and the facts that
only the kubelet (-) or only the agent (+) has. The command needs root, containerd and Go.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import shutil
import sys
from collections import Counter
from pathlib import Path

from chaos import releases
from chaos.cluster.machine_cluster import check_possible
from chaos.tracebacks import LogWatch, summary
from controlplane.base.errors import ConfigError
from controlplane.qd.local_cluster import containerd
from tests.kubelet_diff import recorded
from tests.kubelet_diff.cluster import AGENTS, running_cluster, stage_on, witness_registry
from tests.kubelet_diff.comparison import play, shrink
from tests.kubelet_diff.histories import generate
from tests.kubelet_diff.restarts import Restarts
from tests.upstream.command import new_reports, run_command, say
from tests.upstream.kubelets import KUBELET
from tools.bench.go_programs import current_kubernetes

#: Both sides have races. So an agent agrees if it does so in one of this many plays. A broken rule always counts.
_PLAYS = 3
_UNEXPLAINED = "unexplained"
#: The histories that play at a time. On saturated cores, a restart can take longer than a pod waits for DNS (10 s).
_JOBS, _RESTART_JOBS = 24, 12


def _cases(text):
    """Return seeds, or a file."""
    if Path(text).is_file():
        return [Path(text)]
    first, _, end = text.partition("-")
    return range(int(first), int(end or int(first) + 1))


def _arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.kubelet_diff", description=__doc__)
    add = parser.add_argument
    add("cases", nargs="+", type=_cases, help="a seed, FIRST-END without the end, or a file with recorded answers")
    add("--faults", choices=("restarts", "upgrade"), help="kill and stop the agents, or upgrade them from a release")
    add("--release", choices=releases.RELEASES, default="", help="the agents begin with this release")
    add("--record", action="store_true", help=f"shrink differences into {recorded.FOLDER}; renew the answers of files")
    add("--quick", action="store_true", help="play only once, so that races are reported")
    add("--jobs", type=int, help=f"histories that play at a time (default: {_JOBS}, or {_RESTART_JOBS} with restarts)")
    add("--inside", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    options.cases = [one for some in options.cases for one in some] or parser.error("END is not included in a range")
    if options.jobs is None:
        options.jobs = _RESTART_JOBS if options.faults == "restarts" else _JOBS
    if not 1 <= options.jobs <= 80:
        parser.error("--jobs must be between 1 and 80, because a node takes only 110 pods")
    # A pod that an earlier release has started keeps the differences of that release, so only the rules judge it.
    is_upgrade = options.faults == "upgrade"
    options.release = options.release or releases.newest() * is_upgrade
    if is_upgrade and options.release != releases.newest():
        parser.error(f"agents can only be upgraded from release {releases.newest()}")
    needs_kubelet = not is_upgrade and (options.record or any(isinstance(one, int) for one in options.cases))
    options.runtimes = (KUBELET, *AGENTS) if needs_kubelet else AGENTS
    return options


def _prepare(options):
    check_possible("the comparison")
    if why := containerd.missing():
        raise ConfigError(f"cannot run containerd: {why}")
    if missing := [one for one in ("docker-registry", "go", "skopeo") if not shutil.which(one)]:
        raise ConfigError(f"the comparison needs more programs; install {', '.join(missing)}")
    if KUBELET in options.runtimes:
        current_kubernetes([KUBELET], say)
    witness_registry()


class _Judge:
    def __init__(self, stage, options, reports):
        self._stage, self._options, self._races = stage, options, reports / "races.txt"
        self.totals, self.kept = Counter(), Counter()
        self._room = asyncio.Semaphore(options.jobs)

    async def _play(self, history, runtimes, answers=()):
        async with self._room:  # the shrinker starts many plays at once
            return await play(self._stage, history, runtimes, answers)

    async def judge_all(self, cases):
        async def work(number):
            await asyncio.sleep(number / 2)
            for case in waiting:
                verdict = await self._judge(case)
                self.totals[verdict] += 1
                if self.totals.total() % 25 == 0:
                    say(f"{self.totals.total()} histories played, {self.totals[_UNEXPLAINED]} unexplained")

        waiting = iter(cases)
        await asyncio.gather(*map(work, range(min(self._options.jobs, len(cases)))))

    async def _judge(self, case):
        runtimes = self._options.runtimes
        history, answers = (generate(case), ()) if isinstance(case, int) else recorded.load(case)
        if KUBELET in runtimes or self._options.faults == "upgrade":
            answers = ()
        elif not answers:
            raise ConfigError(f"{case} has no answers yet; add --record")
        for number in range(1 if self._options.quick else _PLAYS):
            outcome = await self._play(history, runtimes, answers)
            self.kept.update(outcome.kept if not number else ())
            if self._options.record and isinstance(case, Path):
                recorded.save(case, outcome)
            if not outcome.differences and not outcome.violations:
                return "agree in a later play" if number else "agree"
            texts = [f"## {case}: {one}\n{json.dumps(history)}\n" for one in outcome.violations]
            texts += [f"## {case}: {one.symptom}\n{one}\n" for one in outcome.differences]
            if outcome.violations:
                break
            with self._races.open("a") as races:
                races.write("\n".join([*texts, ""]))
            runtimes = [one for one in runtimes if one in (KUBELET, *(found.runtime for found in outcome.differences))]
        say("\n".join(["", *texts]))
        if self._options.record and isinstance(case, int) and outcome.differences:
            short = await shrink(self._play, outcome.differences[0])
            recorded.save(recorded.FOLDER / f"{case}.json", await self._play(short.history, runtimes))
        return _UNEXPLAINED


async def _compare(cluster, options, reports):
    """Return the verdicts, and the problems that belong to no history."""
    async with stage_on(cluster, options.runtimes) as stage:
        judge, restarts = _Judge(stage, options, reports), Restarts(cluster.machines, stage, str(options.cases[0]))
        if options.faults == "upgrade":
            for start in range(0, len(options.cases), options.jobs):
                if start:
                    await restarts.switch_to(options.release)
                async with restarts.under_requests():
                    await asyncio.gather(judge.judge_all(options.cases[start:][: options.jobs]), restarts.upgrade())
        elif options.faults:
            async with restarts.under_requests(), asyncio.TaskGroup() as tasks:
                restarting = tasks.create_task(restarts.kill_and_stop())
                await judge.judge_all(options.cases)
                restarting.cancel()
        else:
            await judge.judge_all(options.cases)
    for title, counts in (("histories with kept differences", judge.kept), ("faults and load", restarts.counts)):
        if counts:
            say(f"{title}: {_listed(counts)}")
    return judge.totals, restarts.violations


def _listed(counts):
    return ", ".join(f"{count} {name}" for name, count in counts.most_common())


def _run_inside(options):
    reports = new_reports("kubelet-diff")
    with running_cluster(options.inside, reports / "logs", options.runtimes, options.release) as cluster:
        logs = LogWatch(cluster.log_paths)
        totals, problems = asyncio.run(_compare(cluster, options, reports))
        problems += sorted({f"{path.name} has an error: {summary(error)}" for path, error in logs.errors(())})
    for problem in problems:
        say(f"FAILED {problem}")
    say(f"{totals.total()} histories: {_listed(totals)}")
    return int(bool(totals[_UNEXPLAINED] or problems))


if __name__ == "__main__":
    sys.exit(run_command(__package__, _arguments(), _prepare, _run_inside))
