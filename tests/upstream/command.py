"""The frame of a command that prepares its programs, and then runs itself again in namespaces without a network."""

from __future__ import annotations

import compileall
import os
import signal
import sys
from argparse import Namespace
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Final

from controlplane.base.errors import QuarterdeckError
from tests.upstream.machines import run_isolated
from tools.bench.go_programs import KUBERNETES
from tools.debian import BuildError

__all__ = ["ROOT", "new_reports", "run_command", "say"]

ROOT: Final = Path(__file__).resolve().parents[2]


def say(text: str) -> None:
    sys.stdout.write(f"{datetime.now().astimezone():%T} {text}\n")
    sys.stdout.flush()


def new_reports(name: str) -> Path:
    reports = ROOT / "reports" / name / f"{datetime.now().astimezone():%Y%m%dT%H%M%S}"
    reports.mkdir(parents=True)
    say(f"reports: {reports}")
    return reports


def run_command(
    module: str, arguments: Namespace, prepare: Callable[[Namespace], None], run_inside: Callable[[Namespace], int]
) -> int:
    """Return the exit code. The second run gets a temporary folder as the option ``--inside``."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    os.umask(0o022)  # the files of images must be readable for all users
    try:
        if arguments.inside:
            os.environ["PATH"] = f"{KUBERNETES}{os.pathsep}{os.environ['PATH']}"
            os.environ.pop("QD_REGISTRIES", None)  # the machines have their own file
            return run_inside(arguments)
        prepare(arguments)
        for package in ("controlplane", "node"):  # the machines cannot write here, so each start would compile again
            compileall.compile_dir(ROOT / package, quiet=1)
        return run_isolated([sys.executable, "-m", module, *sys.argv[1:], "--inside"])
    except (QuarterdeckError, BuildError) as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        return 130
