"""The experiments that the manual shows or runs pass after a plain ``make cluster``, on at most 15 lines."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator

import pytest
import yaml

from tests.e2e.chaos_support import chaos_run
from tests.e2e.prometheus import Prometheus, get
from tests.e2e.support import PATIENCE_S, QD, REPOSITORY, SLACK, Qd, wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

PORT_BASE = 20_150
PAGES = "\n".join(page.read_text() for page in (REPOSITORY / "README.md", *sorted(REPOSITORY.glob("docs/*/*.md"))))
#: Commands with sudo create their own machines, and each is a step of the rotation.
NAMES = sorted(set(re.findall(r"(?:^|`|\$ )qd (?:-n \w+ )?chaos run ([a-z][a-z-]+)[\s`]", PAGES, re.MULTILINE)))
BLOCKS = [text for text in re.findall(r"^```yaml\n(.*?)^```", PAGES, re.MULTILINE | re.DOTALL) if "tolerance:" in text]


@pytest.fixture(scope="module")
def qd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Qd]:
    found = Qd(tmp_path_factory.mktemp("manual"))
    for name in ("Makefile", "pyproject.toml", "requirements", "examples", "proto"):
        (found.folder / name).symlink_to(REPOSITORY / name)
    (found.folder / ".venv").symlink_to(sys.prefix)
    try:
        make = ["make", "-o", "setup", "cluster", "NATIVE=off", f"PORT_BASE={PORT_BASE}"]
        subprocess.run(make, cwd=found.folder, env=found.environment, check=True)
        yield found
    finally:
        found.clean_up()


def passes_briefly(qd: Qd, *arguments: str) -> None:
    done = qd.ok("chaos", "run", *arguments, timeout_s=600)
    print(said := done.stderr + done.stdout)  # noqa: T201
    assert "verdict: PASS" in said.splitlines()
    assert len(said.splitlines()) <= 15
    assert max(map(len, said.splitlines())) <= 100


@pytest.mark.needs("prometheus", "prometheus")
def test_the_written_experiment_passes_alone_and_with_each_addition(qd: Qd) -> None:
    address = f"127.0.0.1:{PORT_BASE + 99}"
    whole, *additions = (yaml.safe_load(text.replace("127.0.0.1:7499", address)) for text in BLOCKS)
    with subprocess.Popen([QD, "prometheus", "--run"], cwd=qd.folder, env=qd.environment) as server:
        try:
            wait_until(lambda: get(address, "/-/ready")[0] == 200, PATIENCE_S)
            wait_until(lambda: len(Prometheus(address).query("up == 1")) >= 3, PATIENCE_S)
            for addition in (*additions, {}):
                (qd.folder / "mine.yaml").write_text(yaml.safe_dump(whole | addition))
                passes_briefly(qd, "mine.yaml", *SLACK)
        finally:
            server.terminate()
    during = chaos_run(qd, "mine.yaml")["steady_states"]["during"]
    assert {probe["status"] for state in during for probe in state["probes"]} == {"succeeded"}


@pytest.mark.parametrize("name", NAMES)
def test_a_named_experiment_passes(qd: Qd, name: str) -> None:
    """With much slack, ``autoscaling`` would not count as an overload."""
    passes_briefly(qd, name, *(("--slack", "2") if name == "autoscaling" else SLACK))
