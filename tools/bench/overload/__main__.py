"""`make overload`: give the replicas little processor time, and check that an overload ends with its trigger.

Simulated agents with real sessions run pods on a new cluster of three replicas. A control group limits each replica,
together with its manager, to the lowest quota under which the cluster is stable at rest. After each trigger, the
cluster must be calm within 30 s. No needless election may happen, no node may be marked, and no pod may be lost.

This needs root. The cluster lives in a temporary folder and is removed at the end, also after Ctrl-C.

Exit code: 0 PASS, 1 FAIL, 2 the run could not start, 4 INCONCLUSIVE, 130 interrupted.
"""

from __future__ import annotations

import asyncio
import shutil
import sys
import tempfile
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import click
import uvloop

from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.local.environment import compiled
from tools.bench.apiserver import find_program
from tools.bench.go_programs import current_etcd, put_on_path, version_of
from tools.bench.overload.planes import limited_plane
from tools.bench.overload.quotas import CORES_MIN
from tools.bench.overload.trials import NoVerdictError, OverloadPlan, experiment
from tools.bench.overload.verdict import OverloadTrial, Trigger, describe, judge
from tools.bench.peers import OURS, PEER, RELEASE, BenchCluster, cancel_at_signals, started
from tools.bench.release import prepare_release

_DEFAULT: Final = OverloadPlan()
_EXIT_CODES: Final = {"PASS": 0, "FAIL": 1, "INCONCLUSIVE": 4}
_NOT_STARTED, _INTERRUPTED = 2, 130


@click.command(help=__doc__, context_settings={"help_option_names": ["-h", "--help"], "show_default": True})
@click.option("--only", multiple=True, type=click.Choice([one.value for one in Trigger]),
              help="Apply only this trigger; repeatable (ONLY).")  # fmt: skip
@click.option("--repeat", type=click.IntRange(1, 100), default=1, help="Trials of each trigger (REPEAT).")
@click.option("--cores", type=click.FloatRange(CORES_MIN, 64), help="The quota of each replica, instead of the search.")
@click.option("--nodes", type=click.IntRange(1, 250), default=_DEFAULT.nodes, help="Simulated nodes.")
@click.option("--pods", type=click.IntRange(2, 20_000), default=_DEFAULT.pods, help="Pods.")
@click.option("--changed-pods", type=click.IntRange(1), default=_DEFAULT.changed_pods,
              help="How many of them the rollout replaces, and the delete removes.")  # fmt: skip
@click.option("--timeout", type=click.FloatRange(1), default=_DEFAULT.timeout_s, help="Seconds for each trial.")
@click.option("--release", metavar="REF", help="Run the replicas of this git ref or folder.")
@click.option("--stock", metavar="PATH", help="Run this kube-apiserver and the programs beside it, with kubelets.")
@click.option("--etcd", metavar="PATH", help="The program for --stock. Default: etcd 3.7 on PATH, or built.")
@click.option("--port-base", type=click.IntRange(1_024, 31_700), default=27_000, help="First of 1,000 ports.")
@click.option("--logs", type=click.Path(file_okay=False, path_type=Path), help="Copy the processes' logs here.")
def main(
    only: Sequence[str],
    repeat: int,
    cores: float | None,
    nodes: int,
    pods: int,
    changed_pods: int,
    timeout: float,
    release: str | None,
    stock: str | None,
    etcd: str | None,
    port_base: int,
    logs: Path | None,
) -> None:
    plan = OverloadPlan(nodes, pods, changed_pods, cores, timeout)
    triggers = [Trigger(name) for name in only or Trigger for _ in range(repeat)]
    try:
        if changed_pods >= pods:
            raise ConfigError(f"--changed-pods is {changed_pods:,}, but must be less than the {pods:,} of --pods")
        if stock and release:
            raise ConfigError("--stock cannot be combined with --release")
        earlier = prepare_release(release, _say, compiled=compiled()) if release else None
        with tempfile.TemporaryDirectory(prefix="quarterdeck-overload-") as folder:
            system = f"Quarterdeck {release or 'from this tree'} ({'compiled' if compiled() else 'interpreted'})"
            if stock := stock and find_program(stock):
                etcd = current_etcd(etcd, _say)
                put_on_path(etcd, Path(folder) / "bin")
                system = f"Kubernetes {version_of(stock)} with etcd {version_of(etcd)}"
            _say(f"{nodes:,} simulated nodes and {pods:,} pods on {system}")
            kind = PEER if stock else RELEASE if release else OURS
            store = started(kind, Path(folder), port_base, tls=True, archive=not stock, release=earlier)
            verdict = uvloop.run(_run(store, stock, plan, triggers, logs))
    except KeyboardInterrupt, asyncio.CancelledError:
        click.echo("interrupted; the cluster was removed", err=True)
        sys.exit(_INTERRUPTED)
    except ConfigError as error:
        click.echo(f"error: {error}", err=True)
        sys.exit(_NOT_STARTED)
    except (QuarterdeckError, RuntimeError) as error:
        click.echo(f"  FAIL  {error}")
        verdict = "FAIL"
    click.echo(f"verdict: {verdict}")
    sys.exit(_EXIT_CODES[verdict])


async def _run(
    starting: AbstractAsyncContextManager[BenchCluster],
    apiserver: str | None,
    plan: OverloadPlan,
    triggers: Sequence[Trigger],
    logs: Path | None,
) -> str:
    """Run the trials, print their results, and return the verdict."""
    cancel_at_signals()
    done: list[OverloadTrial] = []
    async with starting as store:
        try:
            async with limited_plane(store, plan.nodes, apiserver) as plane, experiment(plane, plan, _say) as trials:
                for trigger in triggers:
                    done.append(await trials.trial(trigger))
                    _say(describe(done[-1]))
        except NoVerdictError as error:
            _say(f"no verdict for {len(triggers) - len(done)} of {len(triggers)} trials: {error}")
        finally:
            if logs is not None:
                shutil.copytree(store.cluster.root / "logs", logs, dirs_exist_ok=True)
    passed, lines = judge(done)
    if done:
        click.echo("\n".join(lines))
    return "FAIL" if not passed else "PASS" if len(done) == len(triggers) else "INCONCLUSIVE"


def _say(text: str) -> None:
    click.echo(f"{datetime.now(UTC):%H:%M:%S} {text}")


if __name__ == "__main__":
    main()
