"""The four uses in the README work together as they are written."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest

from tests.e2e.prometheus import Prometheus
from tests.e2e.support import PATIENCE_S, REPOSITORY, SLACK, Qd, wait_until

pytestmark = [
    pytest.mark.timeout(400),
    pytest.mark.needs("kubectl", "kubernetes-client"),
    pytest.mark.needs("prometheus", "prometheus"),
]

PORT_BASE = 29_600


@pytest.fixture
def clone(tmp_path: Path) -> Iterator[Path]:
    """A folder that looks like a clone after its set-up."""
    folder = tmp_path / "clone"
    folder.mkdir()
    for name in ("Makefile", "pyproject.toml", "requirements", "examples", "proto"):
        (folder / name).symlink_to(REPOSITORY / name)
    (folder / ".venv").symlink_to(sys.prefix)
    yield folder
    Qd(folder).clean_up()


@contextmanager
def terminal(folder: Path, commands: str, output: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Type commands into a new shell, and press Ctrl-C at the end."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("QD_FOLDER", "QD_END", "MAKE"))}
    kept.pop("KUBECONFIG", None)
    # make must not install into the environment of the tests. The client must not end before the experiment does.
    settings = {"PORT_BASE": str(PORT_BASE), "NATIVE": "off", "WRITES": "1000", "MAKEFLAGS": "PIP=true"}
    with output.open("wb") as file:
        shell = subprocess.Popen(
            ["bash", "-ec", commands], cwd=folder, env=kept | settings,
            stdin=subprocess.DEVNULL, stdout=file, stderr=file, start_new_session=True,
        )  # fmt: skip
    try:
        yield shell
    finally:
        with suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGINT)
        shell.wait(PATIENCE_S)


def leaders_in_graph(address: str) -> set[str]:
    """Return the replicas that the first graph of the page shows as leaders."""
    url = urlsplit(address)
    (query,) = parse_qs(url.query)["g0.expr"]
    found = Prometheus(url.netloc).query(f"max_over_time(({query}\n)[5m:1s]) == 1")
    return {series["metric"]["replica"] for series in found}


def test_a_client_and_a_graph_follow_the_death_of_the_leader(clone: Path, tmp_path: Path) -> None:
    blocks = re.findall(r"^```sh\n(.*?)^```$", (REPOSITORY / "README.md").read_text(), re.MULTILINE | re.DOTALL)
    start, chaos, kubectl, observers = blocks
    cluster = start.partition("cd quarterdeck\n")[2].partition("make test")[0] + kubectl
    prometheus, client = observers.splitlines()
    first, second, third = (tmp_path / f"terminal-{number}" for number in (1, 2, 3))

    with terminal(clone, cluster, first) as shell:
        assert shell.wait(4 * PATIENCE_S) == 0, first.read_text()
    assert re.search(r"^web-\S+ +1/1 +Running", first.read_text(), re.MULTILINE)

    with ExitStack() as others:
        others.enter_context(terminal(clone, prometheus, second))
        others.enter_context(terminal(clone, f"export KUBECONFIG=another-cluster\n{client}", third))
        wait_until(lambda: "/graph?" in second.read_text() and "write 1 applied" in third.read_text(), 2 * PATIENCE_S)
        (graph,) = re.findall(r"^http://\S+/graph\?\S+$", second.read_text(), re.MULTILINE)
        wait_until(lambda: bool(leaders_in_graph(graph)), PATIENCE_S)  # Prometheus must see the first leader
        patient = chaos.replace("chaos run", f"chaos run {' '.join(SLACK)}")
        with terminal(clone, f"source .venv/bin/activate\n{patient}", first) as shell:
            assert shell.wait(4 * PATIENCE_S) == 0, first.read_text()
        assert "verdict: PASS" in first.read_text()

        wait_until(lambda: len(leaders_in_graph(graph)) >= 2, PATIENCE_S)
        applied = third.read_text().count(" applied")
        wait_until(lambda: third.read_text().count(" applied") > applied, PATIENCE_S)
