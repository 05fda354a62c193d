"""The three sets of checks, and their steps. ``release_check.py`` runs them.

CI runs every test that is not marked ``long``. Each file with long tests is a step of the rotation, unless a step of
the blocking set names it. So a new test always belongs to one set.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Final
from xml.etree import ElementTree as ET

from chaos.experiment import file as experiments
from chaos.run.actions import catalogue
from chaos.tracebacks import summary, unexpected_errors
from controlplane.base.errors import ConfigError
from tools.bench.go_programs import CONTROL_PLANE, current_kubernetes, current_kwok
from tools.ci import interrupt
from tools.harness.logs import collected_logs
from tools.release_record import Outcome

__all__ = [
    "ROOT",
    "STEPS",
    "CheckSet",
    "ReleaseStep",
    "StepError",
    "add_programs_of_ci",
    "install_long_programs",
]

ROOT: Final = Path(__file__).resolve().parent.parent
_VENV: Final = Path(sys.prefix)
_QD: Final = Path(sys.executable).with_name("qd")
_PORT_BASE: Final = os.environ.get("PORT_BASE", "7400")
_UPGRADE_TESTS: Final = ("tests/e2e/test_release_upgrade.py", "tests/integration/test_rolling_upgrade.py")
_PLACE_TEST: Final = "tests/e2e/test_backup_places.py::test_the_place_of_an_earlier_release_is_restored_and_used_again"
_FORECAST_TEST: Final = "tests/e2e/test_forecast_stock.py"
_HOST_TESTS: Final = "tests/real_host"
_CLIENT_TESTS: Final = "tests/e2e/test_grpc_examples.py"
_BLOCKING_FILES: Final = (
    "tests/e2e/test_demo.py",
    _CLIENT_TESTS,
    "tests/e2e/test_install.py",
    "tests/e2e/test_snapshots.py",
)
#: These tests need the control plane of Kubernetes, whose build takes longer than a test may.
_COMPARISONS: Final = "tests/autoscaler_diff/"
_CONDA_PACKAGES: Final = ("kubernetes-server=1.34.3", "kubernetes-node=1.34.3", "coredns", "seaweedfs")
#: An experiment is repeated if it was inconclusive, for example because the machine stalled.
_EXPERIMENT_RUNS_MAX: Final = 3
#: Exit codes of ``qd chaos`` and of the drills.
_FAILED, _WRONG_INPUT, _INCONCLUSIVE = 1, 2, 4
_ONLY_SLOW: Final = re.compile(r"^safety PASS, speed FAIL$", re.MULTILINE)


class CheckSet(StrEnum):
    CI = "ci"
    BLOCKING = "blocking"
    ROTATION = "rotation"


class StepError(Exception):
    """Ends a step with an outcome other than ``PASSED``."""

    def __init__(self, outcome: Outcome, detail: str) -> None:
        super().__init__(detail)
        self.outcome = outcome


@dataclass(frozen=True, slots=True)
class ReleaseStep:
    """``run`` gets a seed if the step ``is_seeded``, and otherwise no argument.

    It raises StepError, or CalledProcessError for a failure, or ConfigError or OSError if it cannot run here.
    """

    check_set: CheckSet
    run: Callable[..., None]
    is_seeded: bool = False


def _run(*command: object, cwd: Path = ROOT, **variables: str) -> None:
    words = [str(word) for word in command]
    print(f"$ {shlex.join(words)}", flush=True)
    environment = {**os.environ, **variables}
    process = subprocess.Popen(words, cwd=cwd, env=environment, stdin=subprocess.DEVNULL, process_group=0)
    try:
        process.wait()
    finally:
        interrupt(process)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, words)


def _make(*words: str) -> None:
    _run("make", "--no-print-directory", *words, QD_SKIP_NO_TEST="1")


def _pytest(*words: str, **variables: str) -> None:
    """Run tests. If one was skipped, because it lacks a program or root, the step has no verdict."""
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder, "junit.xml")
        options = ("-v", "-o", "faulthandler_timeout=0", f"--junitxml={report}")
        try:
            _run(sys.executable, "-m", "pytest", *options, *words, cwd=ROOT, CI="", **variables)
        except (subprocess.CalledProcessError, KeyboardInterrupt) as error:
            if failed := _attributes(report, "testcase[failure]", "name"):
                raise StepError(Outcome.FAILED, failed) from error
            raise
        if reasons := _attributes(report, "skipped[@type='pytest.skip']", "message"):
            raise StepError(Outcome.NO_VERDICT, reasons)


def _attributes(junit: Path, elements: str, name: str) -> str:
    found = ET.parse(junit).iterfind(f".//{elements}") if junit.exists() else ()  # noqa: S314 - pytest wrote it
    return "; ".join(dict.fromkeys(one.get(name, "") for one in found))


def _add_to_path(*folders: Path) -> None:
    os.environ["PATH"] = os.pathsep.join(dict.fromkeys((*os.environ["PATH"].split(os.pathsep), *map(str, folders))))


def add_programs_of_ci() -> None:
    """Add the programs to PATH that ``.ci/run`` installs into the virtual environment."""
    _add_to_path(*(_VENV / name / "bin" for name in ("go", "grpcurl", "helm")))


def install_long_programs() -> None:
    """Install Kubernetes' programs, KWOK and SeaweedFS once, and add them to PATH. Raises ConfigError."""
    conda = _VENV / "long-tests"
    if not (conda / "bin" / "weed").exists():
        try:
            _run(
                "micromamba", "create", "--yes", "--quiet", "--prefix", conda, "--channel=conda-forge", *_CONDA_PACKAGES
            )
        except (subprocess.CalledProcessError, OSError) as error:
            raise ConfigError(f"micromamba cannot install {' '.join(_CONDA_PACKAGES)}: {error}") from error
    _add_to_path(conda / "bin", Path(current_kwok(print)).parent)


@contextmanager
def _without_tracebacks() -> Iterator[None]:
    """Fail if a process logs a traceback. This is for steps whose programs do not search the logs themselves."""
    with collected_logs() as logs:
        try:
            yield
        finally:
            if errors := unexpected_errors(logs.read(), ["KeyboardInterrupt"]):
                print(errors[0], flush=True)
                raise StepError(Outcome.FAILED, f"unexpected error in a log: {summary(errors[0])}")


# -- installations: they use the commit that is checked out, as users would get it -------------------------------------


@_without_tracebacks()
def _install_and_start(requirement: str, folder: Path) -> None:
    """Install into a new environment, and run the manual's first commands in an empty folder."""
    environment, empty = folder / "venv", folder / "empty"
    empty.mkdir()
    _run(sys.executable, "-m", "venv", "--without-pip", environment)
    pip = (sys.executable, "-m", "pip", "--python", environment / "bin" / "python")
    _run(*pip, "install", "--quiet", "--disable-pip-version-check", requirement, cwd=empty)
    size_bytes = sum(file.lstat().st_size for file in (environment / "lib").rglob("*"))
    print(f"the installation has {size_bytes / 1e6:.0f} MB", flush=True)
    qd = partial(_run, environment / "bin" / "qd", cwd=empty)
    qd("--version")
    qd("proto")
    try:
        qd("local", "up", "--replicas", 1, "--nodes", 1, "--port-base", _PORT_BASE, "--apply", "examples/web.yaml")
        qd("rollout", "status", "deployment/web")
    finally:
        if (empty / ".quarterdeck").exists():
            qd("local", "down", "--destroy", "--yes")


def _from_wheel() -> None:
    with tempfile.TemporaryDirectory(prefix="quarterdeck-wheel-") as name:
        folder = Path(name)
        _run("git", "clone", "--quiet", ROOT, folder / "clone")
        _run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", folder, cwd=folder / "clone")
        (wheel,) = folder.glob("*.whl")
        _install_and_start(str(wheel), folder)


def _from_git_url() -> None:
    with tempfile.TemporaryDirectory(prefix="quarterdeck-git-") as name:
        _install_and_start(f"git+{ROOT.as_uri()}", Path(name))


# -- steps that judge safety and speed separately ----------------------------------------------------------------------


def _new_folder(name: str) -> Path:
    return ROOT / "reports" / "experiments" / f"{name}-{time.time_ns() // 10**6}"


def _chaos(folder: Path, *words: object) -> None:
    """Run ``qd chaos``. If it does not pass, its reports tell whether it has only missed speed goals."""
    try:
        _run(_QD, "--folder", folder, "chaos", *words)
    except subprocess.CalledProcessError as error:
        raise _chaos_error(folder, error.returncode) from error
    except KeyboardInterrupt as error:  # a search may have found a failure in an earlier trial
        if (found := _chaos_error(folder, _INCONCLUSIVE)).outcome is Outcome.FAILED:
            raise found from error
        raise


def _chaos_error(folder: Path, exit_code: int) -> StepError:
    reports = [json.loads(path.read_text()) for path in sorted(folder.glob("**/report.json"))]
    findings = [one for report in reports for part in (report, *report["acts"]) for one in part["findings"]]

    def rules(verdict: str, *, is_speed: bool) -> str:
        found = (one for one in findings if (one["verdict"], one["is_speed"]) == (verdict, is_speed))
        return "; ".join(
            dict.fromkeys(f"{one['rule']}: {', '.join(one['violations'][:1]) or one['note']}" for one in found)
        )

    if broken := rules("FAIL", is_speed=False):
        return StepError(Outcome.FAILED, f"{broken}; see {folder}")
    has_verdict = exit_code in (_FAILED, _INCONCLUSIVE)
    if has_verdict and (doubtful := rules("INCONCLUSIVE", is_speed=False)):
        return StepError(Outcome.NO_VERDICT, doubtful)
    if has_verdict and (missed := rules("FAIL", is_speed=True) or rules("INCONCLUSIVE", is_speed=True)):
        return StepError(Outcome.SLOW, missed)
    outcome = Outcome.NO_VERDICT if exit_code in (_WRONG_INPUT, _INCONCLUSIVE) else Outcome.FAILED
    return StepError(outcome, f"qd chaos exited with {exit_code}; see {folder}")


def _experiment(name: str, seed: int) -> None:
    for _ in range(_EXPERIMENT_RUNS_MAX - 1):
        try:
            return _on_new_cluster(name, seed)
        except StepError as error:
            if error.outcome is not Outcome.NO_VERDICT:
                raise
            print(f"repeating {name}, which has no verdict: {error}", flush=True)
    return _on_new_cluster(name, seed)


def _on_new_cluster(name: str, seed: int) -> None:
    """Run an experiment on a new cluster, so that no failure spreads. Unless it passes, its files stay."""
    experiment, folder = experiments.read(name, catalogue()), _new_folder(name)
    qd = partial(_run, _QD, "--folder", folder)
    if "kubelet" in experiment.tags:
        install_long_programs()
    if experiment.settings.machines:
        _chaos(folder, "run", name, "--seed", seed)
        return
    hosts = "links" if name == "autoscaling" else "netns"
    try:
        options = ("--hosts", hosts, "--store", experiment.settings.store or "embedded", "--port-base", _PORT_BASE)
        qd("local", "up", *options, "--apply", "examples/web.yaml")
        _chaos(folder, "run", name, "--seed", seed)
    finally:
        qd("local", "down")
    qd("local", "down", "--destroy", "--yes")


def _soak(name: str, options: str, seed: int) -> None:
    """Run a soak that goes on after a FAIL, so that a missed speed goal cannot hide the seed of an open failure."""
    _chaos(_new_folder(name), "soak", "--machines", "--keep-going", "--seed", seed, *options.split())


@_without_tracebacks()
def _judged(*words: str) -> None:
    """Run a goal of make that prints a verdict."""
    with tempfile.NamedTemporaryFile("r") as output:
        try:
            command = f'make --no-print-directory {shlex.join(words)} NATIVE=on | tee -i "$0"'
            _run("bash", "-o", "pipefail", "-c", command, output.name)
        except subprocess.CalledProcessError as error:
            text = output.read()
            if text.endswith("verdict: INCONCLUSIVE\n"):
                raise StepError(Outcome.NO_VERDICT, "the cluster was not stable before a trigger") from error
            missed = "; ".join(re.findall(r"^  FAIL  (.*)", text, re.MULTILINE)) or f"make {words[0]} has failed"
            raise StepError(Outcome.SLOW if _ONLY_SLOW.search(text) else Outcome.FAILED, missed) from error


# -- drills, searches and long tests -----------------------------------------------------------------------------------


def _drill(*options: str) -> None:
    try:
        _run(sys.executable, "-m", "tools.drill", *options)
    except subprocess.CalledProcessError as error:
        if error.returncode != _INCONCLUSIVE:
            raise
        raise StepError(Outcome.NO_VERDICT, "a drill lacks a program, which its output names") from error


def _kubelet_diff(faults: str, seed: int) -> None:
    _make("kubelet-diff", f"HISTORIES={seed}-{seed + 200}", f"FAULTS={faults}")


def _simulate(module: str, *words: object) -> None:
    _run(sys.executable, "-m", module, *words, PYTHONHASHSEED="0")


def _forecasts(seed: int) -> None:
    install_long_programs()
    _pytest("-m", "long", _FORECAST_TEST, FORECAST_SEEDS=",".join(map(str, range(seed, seed + 20))))


_SEARCHES: Final[Mapping[str, Callable[[int], None]]] = {
    "raft": lambda seed: _simulate("tests.sim", "--first", seed, "--seeds", 40),
    "volumes": lambda seed: _simulate("tests.sim.volumes", "--first", seed, "--seeds", 100),
    "links": lambda seed: _simulate("tests.sim.links", seed, 200),
    "controllers": lambda seed: _make("controller-diff", f"HISTORIES={seed}-{seed + 60}"),
    "mirror": lambda seed: _pytest(
        "tests/integration/test_etcd_mirror.py", "-k", "random", QD_MIRROR_SEED=str(seed), QD_MIRROR_SEEDS="3"
    ),
    "move": lambda seed: _pytest("tests/e2e/test_store_move.py", "-k", "killed_move", QD_MOVE_SEED=str(seed)),
    "restores": lambda seed: _make("restores", "COUNT=6", f"SEED={seed}"),
    "advice": lambda seed: _make("restores", "BREAK=local", "COUNT=10", "JOBS=1", f"SEED={seed}"),
    "advice-on-machines": lambda seed: _make("restores", "BREAK=machines", "COUNT=4", "JOBS=1", f"SEED={seed}"),
    "forecast": _forecasts,
    "machines": partial(_soak, "soak", "--hours 0.07"),
}


def _long_files() -> Iterator[str]:
    """Yield the files with long tests, except those of the steps ``upgrade``, ``real-host`` and ``searches``."""
    for path in sorted(ROOT.glob("tests/**/test_*.py")):
        file = path.relative_to(ROOT).as_posix()
        if "pytest.mark.long" in path.read_text() and not file.startswith(
            (*_UPGRADE_TESTS, _HOST_TESTS, _FORECAST_TEST)
        ):
            yield file


def _long_tests(file: str) -> None:
    if file not in _BLOCKING_FILES:
        install_long_programs()
    if file == _CLIENT_TESTS:
        _make("grpc-examples")  # the first build may take longer than a test may
    if file.startswith(_COMPARISONS):
        current_kubernetes(CONTROL_PLANE, print)
    _pytest("-m", "long", f"--deselect={_PLACE_TEST}", file)


def _long_goal(goal: str) -> None:
    install_long_programs()
    _make(goal)


def _blocking(run: Callable[..., None], *arguments: str) -> ReleaseStep:
    return ReleaseStep(CheckSet.BLOCKING, partial(run, *arguments))


def _rotating(run: Callable[..., None], *arguments: str, is_seeded: bool = False) -> ReleaseStep:
    return ReleaseStep(CheckSet.ROTATION, partial(run, *arguments), is_seeded)


def _set_of(name: str, blocking: Collection[str]) -> CheckSet:
    return CheckSet.BLOCKING if name in blocking else CheckSet.ROTATION


_BLOCKING_EXPERIMENTS: Final = {
    "plug-holder", *(name for name in experiments.names() if "set" in experiments.read(name, catalogue()).tags)
}  # fmt: skip

#: The blocking set runs in this order, so its quick steps come first.
STEPS: Final[Mapping[str, ReleaseStep]] = {
    "ci": ReleaseStep(CheckSet.CI, partial(_run, ".ci/run")),
    "install-wheel": _blocking(_from_wheel),
    "install-git": _blocking(_from_git_url),
    "upgrade": _blocking(_pytest, "-m", "long", *_UPGRADE_TESTS),
    "old-place": _blocking(_pytest, _PLACE_TEST),
    "test-native": _blocking(_make, "test-native"),
    "test-go": _blocking(_without_tracebacks()(_make), "test-go"),
    **{
        f"test-long/{file}": ReleaseStep(_set_of(file, _BLOCKING_FILES), partial(_long_tests, file))
        for file in _long_files()
    },
    **{
        f"experiments/{name}": ReleaseStep(
            _set_of(name, _BLOCKING_EXPERIMENTS), partial(_experiment, name), is_seeded=True
        )
        for name in experiments.names()
    },
    "dr-drill": _blocking(_drill, "--without-etcd"),
    "e2e": _blocking(_make, "e2e"),
    "mutations": _rotating(_make, "mutations"),
    "dr-drill/beside-etcd": _rotating(_drill, "--without-data"),
    "scale": _rotating(_judged, "scale", "NODES=1000", "PODS=10000"),
    "overload": _rotating(_judged, "overload"),
    "owner": _rotating(_soak, "owner", "--owner --trials 3 --hours 2", is_seeded=True),
    "real-host": _rotating(_pytest, "-m", "long", _HOST_TESTS),
    "conformance": _rotating(_make, "conformance"),
    "e2e-containerd": _rotating(_make, "e2e", "RUNTIME=cri", "STORE=etcd"),
    "e2e-other": _rotating(_make, "e2e", "TESTS=other"),
    "e2e-kills": _rotating(_make, "e2e", "FAULTS=kills"),
    "e2e-restarts": _rotating(_make, "e2e", "FAULTS=restarts"),
    "api-diff": _rotating(_without_tracebacks()(_make), "api-diff"),
    "rights-diff": _rotating(_make, "rights-diff"),
    "controller-diff": _rotating(_make, "controller-diff"),
    "kubelet-diff": _rotating(_kubelet_diff, "", is_seeded=True),
    "agent-restarts": _rotating(_kubelet_diff, "restarts", is_seeded=True),
    "agent-upgrade": _rotating(_kubelet_diff, "upgrade", is_seeded=True),
    "test-etcd": _rotating(_make, "test-etcd", "INSTALLED=off"),  # other steps run its tests on the installed etcd
    **{f"searches/{name}": _rotating(search, is_seeded=True) for name, search in _SEARCHES.items()},
    "searches/fuzz": _rotating(_make, "fuzz", "FUZZ_S=10", "ONLY="),  # atheris draws its own seed, and saves its input
    "calibration": _rotating(_make, "calibrate"),
    "real-calibration": _rotating(_make, "calibrate", "REAL=1"),
    "test-long/clients": _rotating(_without_tracebacks()(_long_goal), "clients"),
    **{f"test-long/{goal}": _rotating(_long_goal, goal) for goal in ("lowest", "pythons")},
}
