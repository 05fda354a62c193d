"""``make help`` starts with the targets of a newcomer, and names every target and variable."""

from __future__ import annotations

import re
import subprocess

import pytest

from tests.golden.public_names import make_targets, make_variables
from tests.tidy.sources import ROOT


@pytest.fixture(scope="module")
def text() -> str:
    return subprocess.check_output(["make", "--no-print-directory", "help"], cwd=ROOT, text=True)


def targets_in(text: str) -> list[str]:
    return re.findall(r"^  make (\S+)", text, re.MULTILINE)


def test_the_first_group_has_the_targets_of_a_newcomer(text: str) -> None:
    assert targets_in(text.partition("\n\n")[0]) == ["cluster", "status", "demo", "down", "clean", "help"]


def test_every_target_is_listed_once(text: str) -> None:
    """Regression: ``make e2e`` was missing, because neither the help nor this test allowed a digit in a target."""
    assert "e2e" in make_targets()
    assert sorted(targets_in(text)) == sorted(make_targets() - {"gen-into"})  # only the Makefile calls gen-into


def test_every_variable_is_named(text: str) -> None:
    assert {"ONLY", "REPEAT", "NODES"} <= make_variables() <= set(re.findall(r"\b([A-Z0-9_]+)=", text))
