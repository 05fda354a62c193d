"""The commands of the tutorials work as they are written, and print what the pages show."""

from __future__ import annotations

import os
import re
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.machines import Machines, machines_on
from tests.e2e.support import PATIENCE_S, QD, REPOSITORY, Qd
from tests.manual.transcript import Step, steps_of

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

PORT_BASE = 11_000
TUTORIALS = REPOSITORY / "docs" / "tutorials"
#: Commands that change nothing. A reader repeats them until the cluster has reached the state on the page.
_READS = re.compile(r"(qd (get|status|backup status)|curl|kubectl exec .*('select|patronictl list))\b")


class Reader:
    """Types commands into a shell in an empty folder. The file ``transcript`` keeps what they print."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        #: The output of the last command.
        self.output = ""
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("QD_FOLDER", "QD_END"))}
        self._environment = kept | {"PATH": f"{QD.parent}{os.pathsep}{kept['PATH']}", "COLUMNS": "120"}

    def follow(self, tutorial: str) -> None:
        steps = steps_of((TUTORIALS / tutorial).read_text())
        assert len(steps) > 10
        for step in steps:
            self.take(step)

    def take(self, step: Step) -> None:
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
        self.output = done.stdout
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


@pytest.mark.needs("kubectl", "kubernetes-client")
@pytest.mark.needs("curl", "curl")
def test_find_a_weakness_of_an_application_and_fix_it(reader: Reader) -> None:
    steps = steps_of((TUTORIALS / "fix-your-application.md").read_text())
    assert len(steps) > 5
    for step in steps:
        reader.take(step)


def type_on_machine(machines: Machines, name: str, command: str) -> None:
    """Type a command of a page. A service is started in the foreground, because test machines have no systemd."""
    if not command.endswith(" --install"):
        machines.run(name, *machines.as_own_host(name, command))
        return
    if "TOKEN" in command:
        printed = machines.replica_command("m1")
        command = command.replace("TOKEN", printed[printed.index("--token") + 1])
    machines.type_line(name, command.removesuffix(" --install"))
    machines.wait_said(name, "the replica votes" if " join " in command else " --node")


def move_address(machines: Machines, reader: Reader, name: str) -> None:
    """Move the free address to this machine. It prefers schedulable nodes, and then stays where it is."""
    others = " ".join(one for one in ("m1", "m2", "m3") if one != name)
    reader.take(*steps_of(f"```console\n$ kubectl cordon {others}\n…\n```\n"))
    deadline = time.monotonic() + PATIENCE_S
    while machines.hosts.holders(machines.hosts.free_address()) != [name]:
        assert time.monotonic() < deadline, f"the address has not moved to {name}"
        time.sleep(0.2)
    reader.take(*steps_of(f"```console\n$ kubectl uncordon {others}\n…\n```\n"))


@pytest.mark.hosts
@pytest.mark.needs("kubectl", "kubernetes-client")
@pytest.mark.needs("curl", "curl")
@pytest.mark.needs("patroni", "patroni")
@pytest.mark.needs("psql", "postgresql")
@pytest.mark.parametrize("nodes", [3, 2], ids=["three_machines", "two_machines_and_a_voter"])
def test_a_database_keeps_running_through_a_pulled_plug(tmp_path: Path, nodes: int) -> None:
    page = (TUTORIALS / "survive-a-pulled-plug.md").read_text()
    if nodes == 2:
        join, scale = re.findall(r"^```\n(.*\n)```$", page, re.MULTILINE)
        page = page.replace(join.replace(" --no-node", ""), join).replace(
            "$ kubectl rollout", f"{scale}$ kubectl rollout", 1
        )
    (folder := tmp_path / "tutorial").mkdir()
    reader = Reader(folder)
    with machines_on(folder, ("m1", "m2", "m3"), network=471) as machines:
        network = machines.hosts.address("m1").rpartition(".")[0]
        for step in steps_of(page.replace("10.0.0.", f"{network}.")):
            if step.machine:
                type_on_machine(machines, step.machine, step.command)
            elif "check.py" in step.command:
                primary = reader.output
                if nodes == 3:  # the worst case: the client also loses the machine that it talks to, during a request
                    move_address(machines, reader, primary)
                    client = folder / "examples" / "patroni" / "check.py"
                    script = client.read_text()
                    assert "BETWEEN_S = 0.1" in script
                    client.write_text(script.replace("BETWEEN_S = 0.1", "BETWEEN_S = 0"))
                plug = threading.Timer(5, machines.pull_plug, [primary])
                plug.start()
                try:
                    reader.take(step)
                finally:
                    plug.join()
                assert not machines.is_running(primary)
                machines.plug_in(primary)
            else:
                reader.take(step)
