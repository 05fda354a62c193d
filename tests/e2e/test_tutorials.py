"""The commands of the tutorials work as they are written, and print what the pages show."""

from __future__ import annotations

import os
import re
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.support import PATIENCE_S, QD, REPOSITORY, Qd
from tests.manual.transcript import Step, steps_of

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

PORT_BASE = 11_000
#: Commands that change nothing. A reader repeats them until the cluster has reached the state on the page.
_READS = re.compile(r"(qd (get|status|backup status)|curl|kubectl exec .*'select)\b")


class Reader:
    """Types commands into a shell in an empty folder. The file ``transcript`` keeps what they print."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("QD_FOLDER", "QD_END"))}
        self._environment = kept | {"PATH": f"{QD.parent}{os.pathsep}{kept['PATH']}", "COLUMNS": "120"}

    def follow(self, tutorial: str) -> None:
        steps = steps_of((REPOSITORY / "docs" / "tutorials" / tutorial).read_text())
        assert len(steps) > 10
        for step in steps:
            deadline = time.monotonic() + (PATIENCE_S if _READS.match(step.command) else 0)
            while (problem := self._problem_of(step)) and time.monotonic() < deadline:
                time.sleep(1)
            assert not problem, f"$ {step.command}\n{problem}"
            if step.command.startswith("export "):
                self._export(step.command)

    def _export(self, command: str) -> None:
        name = command.removeprefix("export ").partition("=")[0]
        script = ["bash", "-c", f'{command}; printf %s "${name}"']
        self._environment[name] = subprocess.check_output(script, cwd=self._folder, env=self._environment, text=True)

    def _problem_of(self, step: Step) -> str:
        command = step.command.replace("qd local up", f"qd local up --port-base {PORT_BASE}")
        done = subprocess.run(
            ["bash", "-c", command], cwd=self._folder, env=self._environment,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False,
        )  # fmt: skip
        with (self._folder.parent / "transcript").open("a") as transcript:
            transcript.write(f"$ {step.command}\n{done.stdout}")
        shows_error = any(line.startswith("error") for line in step.shown)
        if (done.returncode != 0) != shows_error:
            return f"{done.stdout}exit code {done.returncode}"
        missing = step.missing_in(done.stdout)
        return f"{done.stdout}lacks these lines: {missing}" if missing else ""


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    folder = tmp_path / "tutorial"
    folder.mkdir()
    yield Reader(folder)
    Qd(folder).clean_up()


@pytest.mark.needs("curl", "curl")
def test_break_a_cluster_and_watch_it_survive(reader: Reader) -> None:
    reader.follow("break-a-cluster.md")


@pytest.mark.needs("kubectl", "kubernetes-client")
@pytest.mark.needs("restic", "restic")
@pytest.mark.needs("psql", "postgresql")
def test_lose_three_machines_and_get_a_database_back(reader: Reader) -> None:
    reader.follow("restore-a-database.md")
