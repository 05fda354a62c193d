"""Run Kubernetes' own end-to-end suite on three test machines that have no route out. Needs root and Go.

The first run builds the suite, which takes about half an hour. A whole run updates docs/reference/conformance.md.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import shutil
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

from chaos.cluster.machine_cluster import MachineCluster, check_possible
from chaos.cluster.machines import PATIENCE_S
from chaos.judge.findings import Verdict
from chaos.report import line
from chaos.tracebacks import LogWatch, summary
from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.qd.local_cluster import containerd
from controlplane.qd.local_cluster.kubeconfig import kubeconfig_of, save
from controlplane.qd.machine.api_address import uncertified
from tests.conformance.page import PAGE, page
from tests.upstream.command import ROOT, new_reports, run_command, say
from tests.upstream.faults import FAULTS, GRACE, FaultRecord, under_faults
from tests.upstream.images import filled_registry
from tests.upstream.kubelets import KUBELET
from tests.upstream.local import PLAIN_USER, running_local_cluster
from tests.upstream.machines import NODES, SPARED, running_cluster
from tests.upstream.results import RecordedRun, record_run
from tests.upstream.selection import SETS, ginkgo_options, limit_of_host
from tests.upstream.suite import JUNIT, LOG, read_junit, run_suite
from tools.bench.go_programs import KUBERNETES, current_kubernetes
from tools.debian import run_step
from tools.release_record import RECORD

_PACKAGES: Final = {"cc": "gcc", "docker-registry": "docker-registry", "openssl": "openssl", "skopeo": "skopeo"}
_FAULTS_MIN: Final = 20
#: Under faults, the tests must last long enough.
_JOBS: Final = {None: 12, "kills": 8, "restarts": 5}
#: The options that distinguish recorded runs, with their defaults. Each has a variable of ``make e2e``.
_VARIABLES: Final = {"tests": "conformance", "runtime": "process", "store": "embedded", "faults": None, "images": ""}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.upstream", description=__doc__)
    add = parser.add_argument
    add("--tests", choices=SETS, help="the conformance tests (default), or the others that need no cloud")
    add("--focus", action="append", default=[], metavar="REGEX", help="run only the tests with a matching name")
    add("--failed-in", type=Path, metavar="FOLDER", help="run only the tests that failed in the run with these reports")
    add(
        "--runtime",
        choices=("process", "cri", KUBELET, PLAIN_USER),
        help="cri is containerd; kubelet replaces our agents; plain-user is a local cluster without root",
    )
    add("--store", choices=("embedded", "etcd"), help="where the cluster keeps its state (default: embedded)")
    add("--faults", choices=FAULTS, help="kill leaders, or restart all replicas in turn; leaves out the serial tests")
    add("--images", metavar="REGISTRY", help="copy the real images from there, such as registry.k8s.io")
    add("--jobs", type=int, help="number of tests that run at a time (default: 12, and fewer with --faults)")
    add("--inside", type=Path, help=argparse.SUPPRESS)
    parser.set_defaults(**_VARIABLES)
    arguments = parser.parse_args()
    arguments.jobs = arguments.jobs or _JOBS[arguments.faults]
    if arguments.faults == "kills" and arguments.store == "etcd":
        parser.error("on etcd, the replicas have no Raft leader to kill; use --faults restarts")
    if arguments.faults and arguments.runtime == KUBELET:
        parser.error("the cluster with kubelets has only one replica, so it cannot survive faults")
    if arguments.runtime == PLAIN_USER and (arguments.faults or arguments.store == "etcd"):
        parser.error("the local cluster runs without --faults and --store")
    try:
        for pattern in arguments.focus:
            re.compile(pattern)
        if arguments.failed_in:
            failed = read_junit(arguments.failed_in / JUNIT).failed or parser.error("no test has failed in that run")
            arguments.focus += [re.escape(name) for name in failed]
    except (re.error, OSError) as error:
        parser.error(f"cannot select the tests: {error}")
    return arguments


def prepare(arguments: argparse.Namespace) -> None:
    """Do everything that needs the network. Raises ConfigError and BuildError."""
    check_possible("the suite")
    if missing := [package for program, package in _PACKAGES.items() if not shutil.which(program)]:
        raise ConfigError(f"the suite needs more programs: apt install {' '.join(missing)}")
    if not arguments.images and not shutil.which("micromamba"):
        raise ConfigError("a stand-in needs conda-forge's CoreDNS: install micromamba, or set IMAGES=registry.k8s.io")
    if arguments.runtime in ("cri", KUBELET) and (why := containerd.missing()):
        raise ConfigError(f"cannot run containerd: {why}")
    current_kubernetes(("ginkgo", "kubectl", "e2e.test", "etcd", *[KUBELET] * (arguments.runtime == KUBELET)), say)
    filled_registry(arguments.images, say)


def adapt_cluster(kubeconfig: Path, nodes: Sequence[str], tests: str) -> None:
    """Meet the assumptions of tests: the nodes are in three zones, and no IngressClass is the default."""
    kubectl = ("kubectl", f"--kubeconfig={kubeconfig}", f"--cache-dir={kubeconfig.with_name('cache')}")
    for zone, node in enumerate(nodes):
        run_step(*kubectl, "wait", "node", node, "--for=create", f"--timeout={PATIENCE_S:g}s")
        run_step(*kubectl, "label", "node", node, f"topology.kubernetes.io/zone=zone-{zone}")
    if tests == "other":
        run_step(*kubectl, "annotate", "ingressclasses", "--all", "ingressclass.kubernetes.io/is-default-class-")


async def run_tests(arguments: argparse.Namespace, cluster: MachineCluster, reports: Path, faults: FaultRecord) -> int:
    """Return the number of selected tests. The suite repeats no broken request, so kills spare the replica it uses."""
    # On a busy host, the API's address may leave a starved machine, which resets the connections through it.
    replica = {None: cluster.names[0], "kills": SPARED, "restarts": None}[arguments.faults]
    host = cluster.machines.hosts.address(replica) if replica else cluster.address
    server = {"server": f"https://{host}:{cluster.spec.replicas[0].client.rpartition(':')[2]}"}
    kubeconfig = cluster.root / "kubeconfig"
    save(kubeconfig, kubeconfig_of("admin", cluster.pki.admin, {"e2e": server}, current="e2e"))
    if not replica and (
        late := await uncertified(cluster.spec.endpoints, host, cluster.credentials().client, SystemClock())
    ):
        raise ConfigError(f"{', '.join(late)} got no certificate for the API's address; see the logs in {reports}")
    adapt_cluster(kubeconfig, cluster.names[1:] if arguments.runtime == KUBELET else NODES, arguments.tests)
    options = ginkgo_options(arguments.tests, arguments.focus, only_parallel=bool(arguments.faults))
    async with AsyncExitStack() as stack:
        if arguments.faults:
            await stack.enter_async_context(
                under_faults(cluster, arguments.faults, reports / "history.jsonl", faults, say)
            )
        return await run_suite([f"--procs={arguments.jobs}", *options], kubeconfig, reports, say)


def run_on_machines(arguments: argparse.Namespace, reports: Path, faults: FaultRecord) -> tuple[int, list[str]]:
    """Return the number of selected tests, and the errors in the logs."""
    options = [GRACE] * (arguments.faults == "restarts")
    say("starting the machines")
    with running_cluster(
        arguments.inside, filled_registry(arguments.images, say), reports / "logs", *options,
        runtime=arguments.runtime, store=arguments.store, has_spared=arguments.faults == "kills",
    ) as cluster:  # fmt: skip
        logs = LogWatch(cluster.log_paths)
        return asyncio.run(run_tests(arguments, cluster, reports, faults)), errors_in(logs)


def run_on_local_cluster(arguments: argparse.Namespace, reports: Path) -> tuple[int, list[str]]:
    """Return the number of selected tests, and the errors in the logs."""
    say("starting the local cluster")
    with running_local_cluster(arguments.inside, filled_registry(arguments.images, say), reports / "logs") as folder:
        logs = LogWatch(lambda: list(folder.glob("logs/*.log")))
        options = [f"--procs={arguments.jobs}", *ginkgo_options(arguments.tests, arguments.focus, only_parallel=False)]
        return asyncio.run(run_suite(options, folder / "kubeconfig", reports, say)), errors_in(logs)


def errors_in(logs: LogWatch) -> list[str]:
    return sorted({f"{path.name} has an error: {summary(error)}" for path, error in logs.errors(())})


def run_inside(arguments: argparse.Namespace) -> int:
    """Start the machines, run the tests, and report."""
    chosen = {name: value for name, default in _VARIABLES.items() if (value := getattr(arguments, name)) != default}
    command = " ".join(["make e2e", *(f"{name.upper()}={value}" for name, value in chosen.items())])
    commit = run_step("git", "rev-parse", "--short=8", "HEAD", cwd=ROOT).strip()
    is_changed = run_step("git", "status", "--porcelain", ":!docs", ":!*/results.json", f":!{RECORD}", cwd=ROOT)
    reports = new_reports("e2e")
    faults = FaultRecord()
    if arguments.runtime == PLAIN_USER:
        selected, problems = run_on_local_cluster(arguments, reports)
    else:
        selected, problems = run_on_machines(arguments, reports, faults)
    if not (reports / JUNIT).exists():
        raise ConfigError(f"the suite has ended without a report; see {reports / LOG}")
    if not selected:
        raise ConfigError(
            f"no test of the set {arguments.tests!r} matches; `{KUBERNETES}/e2e.test --list-tests` lists all"
        )
    result = read_junit(reports / JUNIT)
    if arguments.tests == "conformance":
        result.failed, result.skipped = result.failed | result.skipped, {}
    for finding in faults.findings:
        say(line(finding))
    problems += [f"{one.verdict.value}: {one.rule}" for one in faults.findings if one.verdict is not Verdict.PASS]
    if arguments.faults and not arguments.focus and max(faults.hits.values(), default=0) < _FAULTS_MIN:
        problems.append(f"the tests ended before {_FAULTS_MIN} {arguments.faults}; run them with fewer JOBS")
    not_judged = {test: why for test, text in sorted(result.failed.items()) if (why := limit_of_host(test, text))}
    run = RecordedRun(
        command, commit + "-dirty" * bool(is_changed), selected, len(result.passed), len(result.skipped),
        sorted(result.failed), str(faults), problems, not_judged,
    )  # fmt: skip
    report(run, reports)
    if not arguments.focus and not run.not_run:
        record_run(run)
        PAGE.write_text(page(), encoding="utf-8")
    return 0 if run.has_passed else 1


def report(run: RecordedRun, reports: Path) -> None:
    for test in run.failed:
        say(f"FAILED {test}" + (f"\n  known: {why}" if (why := run.reason(test)) else ""))
    for text in filter(None, [*run.problems, run.faults]):
        say(text)
    say(f"{run.passed} passed, {len(run.failed)} failed, {run.skipped} skipped themselves, {run.not_run} did not run")
    if run.failed:
        say(f"details: {reports / LOG}")
        say(f"to repeat the failed tests: {run.command} FAILED_IN={reports.relative_to(ROOT)}")


if __name__ == "__main__":
    sys.exit(run_command("tests.upstream", parse_arguments(), prepare, run_inside))
