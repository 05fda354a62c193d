"""The targets that run tests name only files that exist. CI does not run all of these targets."""

from __future__ import annotations

import re
import subprocess

from tests.golden.public_names import make_targets
from tests.tidy.sources import ROOT

#: A dry run executes the commands that call make.
CALLING_MAKE = {"test-all", "test-long"}


def test_the_tests_that_a_target_names_exist() -> None:
    targets = [target for target in make_targets() - CALLING_MAKE if target.startswith("test")]
    commands = subprocess.check_output(["make", "--dry-run", *targets], cwd=ROOT, text=True)
    paths = set(re.findall(r"(?<![\w/])tests/[\w/.]+", commands))
    assert "tests/unit/raft" in paths
    assert [path for path in sorted(paths) if not (ROOT / path).exists()] == []
