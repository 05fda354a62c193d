"""The private name of pytest that ``controlplane.testing.load`` depends on."""

from __future__ import annotations

import sys

import pytest


def test_the_hook_that_rewrites_assertions_is_found_by_its_module(pytestconfig: pytest.Config) -> None:
    hooks = [finder for finder in sys.meta_path if type(finder).__module__ == "_pytest.assertion.rewrite"]
    assert bool(hooks) is (pytestconfig.getoption("assertmode") == "rewrite")
