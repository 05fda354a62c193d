"""``make native`` compiles the modules that every write uses, in a copy of the packages.

mypyc compiles typed modules to extension modules with the same behaviour. So there is only one program, which can run
in two ways. The copy is in the virtual environment. Local clusters use it as long as it was compiled from the current
sources (``controlplane/local/native.py``), so an old binary can never hide a change. ``tools/wheel.py`` adds the
compiled modules to the wheel.

mypyc cannot compile modules with the following:

- asynchronous generators;
- classes that inherit from a library's class and are used as that class by compiled code;
- weak references to objects of the module's classes;
- an exception that is raised again where it was caught, after an ``await`` there (in an ``except``, a ``finally`` or an
  ``async with``). mypyc raises a broken exception in this case. Store the exception in a variable instead, and raise it
  after the block (``ReadyLoop._sync``).

The other modules are copied unchanged.
"""

from __future__ import annotations

import argparse
import fcntl
import os
import runpy
import shutil
import subprocess
import sys
import sysconfig
from importlib.util import find_spec
from pathlib import Path

_ROOT = Path(__file__).resolve().parent.parent
# Load the module by its path, because the package and its dependencies may not be installed yet.
_COPIES = runpy.run_path(str(_ROOT / "controlplane" / "local" / "native.py"))
#: The folder of the copy, in this environment.
TARGET: Path = _COPIES["COPY"]
_PACKAGE = "controlplane"
#: Patterns below the package, in the order in which a write uses the modules.
_COMPILED = (
    "kube/encoding/jsonpb.py",
    "kube/encoding/answer_messages.py",
    "kube/encoding/answer_texts.py",
    "kube/encoding/wire.py",
    "kube/quantity.py",
    "base/byte_limited_cache.py",
    "base/formats/encoding.py",
    "base/event_loop/gaps.py",
    "transport/ports/pacing.py",
    "transport/ports/paced_transport.py",
    "transport/h2/[!_]*.py",
    "transport/peer_connection.py",
    "api/flow/calls.py",
    "api/flow/capacity.py",
    "api/flow/control.py",
    "api/flow/queues.py",
    "rest/request_parsing.py",
    "api/stored/versions.py",
    "etcd/calls.py",
    "etcd/kv.py",
    "raft/core.py",
    "raft/elections.py",
    "raft/log.py",
    "raft/member_*.py",
    "raft/proposals.py",
    "raft/reads.py",
    "raft/ready_loop.py",
    "raft/replica.py",
    "raft/replication.py",
    "raft/snapshot_tasks.py",
    "raft/storage.py",
    "raft/types.py",
    "store/[!_]*.py",
)
_NOT_COMPILED = frozenset(("transport/h2/server.py", "transport/h2/opening.py", "store/pin.py"))


def missing() -> str:
    """Return what this machine lacks for compiling, or an empty string."""
    compiler = (os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc").split()[0]
    if shutil.which(compiler) is None:
        return f"no C compiler ({compiler}); on Debian: apt install gcc libc6-dev"
    if not (Path(sysconfig.get_path("include")) / "Python.h").is_file():
        return f"Python.h is missing; install this Python's headers, such as python{sysconfig.get_python_version()}-dev"
    return ""


def is_made(target: Path) -> bool:
    """Whether the folder already contains the result of :func:`build`."""
    return bool(_COPIES["is_made_of"](target, _ROOT))


def copy_sources(target: Path) -> None:
    """Copy the packages, including the modules that are not compiled. ``node`` is copied too, because the build id is
    computed from both packages."""
    for package in _COPIES["PACKAGES"]:
        shutil.copytree(_ROOT / package, target / package, ignore=shutil.ignore_patterns("__pycache__"))


def build(target: Path) -> None:
    """Compile the packages into ``target``. The folder is replaced as a whole at the end, because replicas may be
    running its modules. If the build is interrupted, the previous folder remains."""
    from mypyc.build import mypycify
    from setuptools import setup

    building, before = target.with_name(f"{target.name}.new"), target.with_name(f"{target.name}.old")
    shutil.rmtree(building, ignore_errors=True)
    copy_sources(building)
    package = building / _PACKAGE
    found = sorted({path for pattern in _COMPILED for path in package.glob(pattern)})
    modules = [str(p.relative_to(building)) for p in found if str(p.relative_to(package)) not in _NOT_COMPILED]
    os.chdir(building)
    config = building / "mypy.ini"
    config.write_text("[mypy]\nfollow_imports = silent\nignore_missing_imports = True\n"
                      f"[mypy-{_PACKAGE}.pb.*]\nignore_errors = True\n")  # fmt: skip
    level = os.environ.get("MYPYC_OPT_LEVEL", "3")
    extensions = mypycify([f"--config-file={config}", *modules], opt_level=level, debug_level="0", multi_file=True)
    # Otherwise setuptools would treat every folder that it finds as a package of this project.
    setup(
        name=f"{_PACKAGE}-native",
        packages=[],
        py_modules=[],
        ext_modules=extensions,
        script_args=["--quiet", "build_ext", "--inplace", f"--parallel={os.cpu_count() or 1}"],
    )
    shutil.rmtree(building / "build")
    shutil.rmtree(building / ".mypy_cache", ignore_errors=True)
    shutil.rmtree(before, ignore_errors=True)
    if target.exists():
        target.rename(before)
    building.rename(target)
    shutil.rmtree(before, ignore_errors=True)


def build_in_environment(target: Path) -> None:
    """Compile the packages in this environment, which need not contain the compiler's packages. Only one process
    compiles at a time. Others wait for it, and then find the result."""
    tools, failed = target.with_name(f"{target.name}.tools"), _failed(target)
    with target.with_name(f"{target.name}.lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            _say("waiting for the one that compiles already")
            fcntl.flock(lock, fcntl.LOCK_EX)
        if is_made(target):
            return
        _say("compiling what every write passes (a few minutes, and again when the sources have changed)")
        try:
            shutil.rmtree(tools, ignore_errors=True)  # left by a process that was killed; pip would keep these files
            if find_spec("mypyc") is None:
                pip = (sys.executable, "-m", "pip", "--disable-pip-version-check", "--quiet", "install")
                locked = ("--no-deps", "--require-hashes", "-r", str(_ROOT / "requirements" / "compile.txt"))
                subprocess.run([*pip, *locked, "--target", str(tools)], check=True)
                sys.path.insert(1, str(tools))  # in the first position, mypy would not find its stubs
            build(target)
        except Exception, SystemExit:
            failed.touch()
            raise
        finally:
            shutil.rmtree(tools, ignore_errors=True)
        failed.unlink(missing_ok=True)


def build_later(root: Path, target: Path) -> None:
    """Compile in the background of the local cluster in that folder, and tell the user. This happens only the first
    time. After a change of the sources, users decide when to compile again. ``LocalCluster.down`` stops the compiler.
    """
    from controlplane.qd.local_cluster.cluster import LocalCluster

    if is_made(target) or missing():
        return
    processes = LocalCluster.open(root).processes
    name = _COPIES["COMPILER"]
    log = processes.log_path(name)
    if target.exists():
        _say("the sources have changed since they were compiled: replicas run them interpreted until `make native`")
    elif _failed(target).exists():
        _say(f"compiling the sources has failed ({log}): replicas run them interpreted until `make native`")
    else:
        argv = ["nice", "-n", "19", sys.executable, str(Path(__file__).resolve())]
        processes.start(name, argv, env=os.environ, cwd=root)
        _say(f"compiling in the background, for faster writes from the next start on (log: {log}; make down ends it)")


def _failed(target: Path) -> Path:
    return target.with_name(f"{target.name}.failed")


def _say(text: str) -> None:
    print(f"native: {text}", file=sys.stderr, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description="Compile what every write passes, if that is not done.")
    parser.add_argument("--if-possible", action="store_true", help="do nothing on a machine that cannot")
    parser.add_argument("--beside", metavar="FOLDER", type=Path, help="in the background of that local cluster")
    parser.add_argument("--into", metavar="FOLDER", type=Path, help="make it there, whatever this environment has")
    asked = parser.parse_args()
    if asked.beside is not None:
        build_later(asked.beside, TARGET)
    elif lacks := missing():
        _say(f"not compiled: {lacks}")
        sys.exit(0 if asked.if_possible else 1)
    elif asked.into is not None:
        build(asked.into.resolve())
    else:
        build_in_environment(TARGET)


if __name__ == "__main__":
    main()
