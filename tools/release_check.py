"""``make release-check``: runs everything that CI has no time for, and prints the result of each step.

A step that fails does not stop the later ones, because a run takes hours. The installations use the commit that is
checked out, as users would get it. A second run skips the steps that have passed with the same source.
"""

from __future__ import annotations

import argparse
import os
import secrets
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from chaos.experiment import file as experiments
from chaos.run.actions import catalogue
from controlplane.base.errors import ConfigError
from tools.bench.go_programs import CONTROL_PLANE, current_kubernetes, current_kwok
from tools.release_record import RECORD, ReleaseRecord

_ROOT: Final = Path(__file__).resolve().parent.parent
_QD: Final = Path(sys.executable).with_name("qd")
_PORT_BASE: Final = os.environ.get("PORT_BASE", "7400")
_UPGRADE_TESTS: Final = ("tests/e2e/test_release_upgrade.py", "tests/integration/test_rolling_upgrade.py")
_PLACE_TEST: Final = "tests/e2e/test_backup_places.py::test_the_place_of_an_earlier_release_is_restored_and_used_again"
_HOST_TESTS: Final = "tests/real_host"
#: These tests need the control plane of Kubernetes, whose build takes longer than a test may.
_COMPARISONS: Final = ("tests/autoscaler_diff/", "tests/controller_diff/")
_CONDA_PACKAGES: Final = ("kubernetes-server=1.34.3", "kubernetes-node=1.34.3", "coredns", "seaweedfs")
#: The programs that only the long tests need, and their Debian packages.
_DEBIAN_PACKAGES: Final = {
    "cpio": "cpio",
    "keepalived": "keepalived",
    "patroni": "patroni",
    "psql": "postgresql",
    "qemu-system-x86_64": "qemu-system-x86",
}
_HOST_PACKAGES: Final = {
    "debootstrap": "debootstrap",
    "qemu-system-x86_64": "qemu-system-x86",
    "qemu-system-aarch64": "qemu-system-arm",
    "depmod": "kmod",
    "ssh": "openssh-client",
}


def _run(*command: object, cwd: Path = _ROOT, env: Mapping[str, str] | None = None) -> None:
    words = [str(word) for word in command]
    print(f"$ {shlex.join(words)}", flush=True)
    subprocess.run(words, cwd=cwd, env=env, check=True)


def _make(*words: str) -> None:
    _run("make", "--no-print-directory", *words)


def _pytest(*words: str, env: Mapping[str, str] | None = None) -> None:
    _run(sys.executable, "-m", "pytest", "-v", "-o", "faulthandler_timeout=0", *words, env=env or _skipping_no_test())


def _skipping_no_test() -> dict[str, str]:
    return {**os.environ, "QD_SKIP_NO_TEST": "1"}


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
        _run("git", "clone", "--quiet", _ROOT, folder / "clone")
        _run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", folder, cwd=folder / "clone")
        (wheel,) = folder.glob("*.whl")
        _install_and_start(str(wheel), folder)


def _from_git_url() -> None:
    with tempfile.TemporaryDirectory(prefix="quarterdeck-git-") as name:
        _install_and_start(f"git+{_ROOT.as_uri()}", Path(name))


def _with_long_programs() -> dict[str, str]:
    """Install Kubernetes' programs, KWOK and SeaweedFS, and return the environment for tests that need them."""
    conda = Path(sys.prefix) / "long-tests"
    if not (conda / "bin" / "weed").exists():
        _run("micromamba", "create", "--yes", "--quiet", "--prefix", conda, "--channel=conda-forge", *_CONDA_PACKAGES)
    path = os.pathsep.join((os.environ["PATH"], str(conda / "bin"), str(Path(current_kwok(print)).parent)))
    return {**_skipping_no_test(), "PATH": path}


def _seed_for(step: str) -> int:
    """Return a fresh seed, or that of the variable SEED."""
    seed = int(os.environ.get("SEED") or 10**6 + secrets.randbelow(10**9))
    print(f"seed {seed}; repeat with: make release-check STEPS={step} SEED={seed}", flush=True)
    return seed


def _kubelet_diff(step: str, *words: str) -> None:
    seed = _seed_for(step)
    _make("kubelet-diff", f"HISTORIES={seed}-{seed + 200}", *words)


def _owner() -> None:
    _run(_QD, "chaos", "soak", "--machines", "--owner", "--seed", _seed_for("owner"), "--trials", 3)


def _experiment(name: str) -> None:
    """Run an experiment on a new cluster, so that no failure spreads. After a failure, its files stay."""
    settings = experiments.read(name, catalogue()).settings
    folder = _ROOT / "reports" / "experiments" / f"{name}-{int(time.time())}"
    qd = partial(_run, _QD, "--folder", folder, env=_with_long_programs())
    if settings.machines:
        qd("chaos", "run", name)
        return
    hosts = "links" if name == "autoscaling" else "netns"
    try:
        options = ("--hosts", hosts, "--store", settings.store or "embedded", "--port-base", _PORT_BASE)
        qd("local", "up", *options, "--apply", "examples/web.yaml")
        qd("chaos", "run", name, "--verbose")
    finally:
        qd("local", "down")
    qd("local", "down", "--destroy", "--yes")


def _searches() -> None:
    """Run every short search. A failure stops no other search."""
    seed = _seed_for("searches")
    python = shlex.quote(sys.executable)
    pytest, forecasts = f"{python} -m pytest -o faulthandler_timeout=0", ",".join(map(str, range(seed, seed + 20)))
    commands = {
        "raft": f"PYTHONHASHSEED=0 {python} -m tests.sim --first {seed} --seeds 40",
        "volumes": f"PYTHONHASHSEED=0 {python} -m tests.sim.volumes --first {seed} --seeds 100",
        "links": f"{python} -m tests.sim.links {seed} 200",
        "fuzz": "make fuzz FUZZ_S=10 ONLY=",  # atheris draws its own seed, and saves an input that fails
        "controllers": f"make controller-diff HISTORIES={seed}-{seed + 60}",
        "mirror": f"QD_MIRROR_SEED={seed} QD_MIRROR_SEEDS=3 {pytest} tests/integration/test_etcd_mirror.py -k random",
        "move": f"QD_MOVE_SEED={seed} {pytest} tests/e2e/test_store_move.py -k killed_move",
        "forecast": f"FORECAST_SEEDS={forecasts} {pytest} tests/e2e/test_forecast_stock.py",
        "machines": f"{shlex.quote(str(_QD))} chaos soak --machines --hours 0.07 --seed {seed}",
    }
    run = partial(_run, "env", env=_with_long_programs())
    if not run_steps({name: partial(run, *shlex.split(command)) for name, command in commands.items()}):
        raise ConfigError(f"a search has failed with SEED={seed}; its command is in the results above")


def _long_files() -> Iterator[str]:
    """Yield the files with long tests, except those of the steps ``upgrade`` and ``real-host``."""
    for path in sorted(_ROOT.glob("tests/**/test_*.py")):
        file = path.relative_to(_ROOT).as_posix()
        if b"mark.long" in path.read_bytes() and not file.startswith((*_UPGRADE_TESTS, _HOST_TESTS)):
            yield file


def _long_tests(file: str) -> None:
    if file.startswith(_COMPARISONS):  # this is no step of its own, because the check may resume on another machine
        current_kubernetes(CONTROL_PLANE, print)
    report = f"--junitxml=reports/ci/test-long-{file.replace('/', '-')}.xml"  # for `make durations`
    _pytest("-m", "long", report, file, env=_with_long_programs())


def _long_goal(goal: str) -> None:
    _run("make", "--no-print-directory", goal, env=_with_long_programs())


#: The steps, in their order. Each raises CalledProcessError, OSError or ConfigError if it fails.
STEPS: Final[Mapping[str, Callable[[], None]]] = {
    "install-wheel": _from_wheel,
    "install-git": _from_git_url,
    "upgrade": partial(_pytest, *_UPGRADE_TESTS),
    "old-place": partial(_pytest, _PLACE_TEST),
    "pulled-plug": partial(_run, _QD, "chaos", "run", "plug-holder"),
    "test-native": partial(_make, "test-native"),
    "scale": partial(_make, "scale", "NODES=1000", "PODS=10000", "NATIVE=on"),
    **{f"experiments/{name}": partial(_experiment, name) for name in experiments.names()},
    "owner": _owner,
    "real-host": partial(_pytest, _HOST_TESTS),
    "conformance": partial(_make, "conformance"),
    "e2e": partial(_make, "e2e"),
    "e2e-containerd": partial(_make, "e2e", "RUNTIME=cri", "STORE=etcd"),
    "e2e-other": partial(_make, "e2e", "TESTS=other"),
    "e2e-kills": partial(_make, "e2e", "FAULTS=kills"),
    "e2e-restarts": partial(_make, "e2e", "FAULTS=restarts"),
    "api-diff": partial(_make, "api-diff"),
    "controller-diff": partial(_make, "controller-diff"),
    "kubelet-diff": partial(_kubelet_diff, "kubelet-diff"),
    "agent-restarts": partial(_kubelet_diff, "agent-restarts", "FAULTS=restarts"),
    "agent-upgrade": partial(_kubelet_diff, "agent-upgrade", "FAULTS=upgrade"),
    "test-etcd": partial(_make, "test-etcd"),
    "searches": _searches,
    "calibration": partial(_make, "calibrate"),
    "dr-drill": partial(_make, "dr-drill"),
    **{f"test-long/{file}": partial(_long_tests, file) for file in _long_files()},
    **{f"test-long/{goal}": partial(_long_goal, goal) for goal in ("clients", "lowest", "pythons", "sim")},
}


def _attempt(step: Callable[[], None]) -> str:
    began = time.monotonic()
    try:
        step()
    except subprocess.CalledProcessError as error:
        return f"FAILED: {shlex.join(error.cmd)} exited with {error.returncode}"
    except (OSError, ConfigError) as error:
        return f"FAILED: {error}"
    return f"passed in {time.monotonic() - began:.0f} s"


def run_steps(
    steps: Mapping[str, Callable[[], None]], record: ReleaseRecord | None = None, *, resume: bool = False
) -> bool:
    """Run the steps and print their results, also after Ctrl-C. Return whether all of them passed."""
    results = {name: (record.result_of(name) if record and resume else "") or "not run" for name in steps}
    try:
        for name in [name for name in steps if not results[name].startswith("passed")]:
            print(f"\n== {name}", flush=True)
            results[name] = "interrupted"
            results[name] = _attempt(steps[name])
            if record is not None:
                record.add(name, results[name])
                results[name] = record.result_of(name) or f"{results[name]}, with uncommitted source"
    finally:
        print("\n== results")
        for name, result in results.items():
            print(f"{name:<{max(map(len, steps))}} {result}")
    return all(result.startswith("passed") for result in results.values())


def main(arguments: Sequence[str] | None = None) -> int:
    groups = dict.fromkeys(name.partition("/")[0] for name in STEPS)
    known = f"{', '.join(groups)}, experiments/NAME, and test-long/FILE"
    parser = argparse.ArgumentParser(description=f"Run everything that CI has no time for, and record it in {RECORD}.")
    parser.add_argument("steps", nargs="*", metavar="STEP", help=f"run only these, even if they have passed: {known}")
    named = parser.parse_args(arguments).steps
    if unknown := [name for name in named if name not in STEPS and name not in groups]:
        parser.error(f"there is no step {unknown[0]!r}; the steps are {known}")
    chosen = [name for wanted in named or groups for name in STEPS if wanted in (name, name.partition("/")[0])]
    if os.geteuid() != 0 and not all(name.startswith("install-") for name in chosen):
        parser.error("only the installations work without root; the other steps would skip most of their tests")
    for step, packages in (("test-long", _DEBIAN_PACKAGES), ("real-host", _HOST_PACKAGES)):
        missing = [package for program, package in packages.items() if shutil.which(program) is None]
        if missing and any(name.startswith(step) for name in chosen):
            parser.error(f"the step {step} needs more programs than CI installs: apt install {' '.join(missing)}")
    record = ReleaseRecord(_ROOT)
    if not record.is_committed():
        print("warning: the source has uncommitted changes, so the results count for no commit", file=sys.stderr)
    try:
        return 0 if run_steps({name: STEPS[name] for name in chosen}, record, resume=not named) else 1
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
