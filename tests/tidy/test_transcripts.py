"""The comparison of a tutorial's output ignores what differs in each run, and nothing else."""

from __future__ import annotations

import pytest

from tests.manual.transcript import Step, steps_of


def test_only_console_blocks_contain_steps() -> None:
    page = "```\n$ make setup\n```\n\n```console\n$ qd status\n…\nready\n$ ls\n```\n"
    assert steps_of(page) == [Step("qd status", ["ready"]), Step("ls")]


@pytest.mark.parametrize(
    ("shown", "printed", "matches"),
    [
        ("node-1   Ready   12s", "node-3 Ready 2m", True),
        ("node-1   Ready   12s", "node-1 NotReady 12s", False),
        ("error: no leader …", "error: no leader is known", True),
        ("web   8/8", "web   7/8", False),
        ("  1000", "     0", False),
    ],
)
def test_names_and_times_may_differ_but_states_and_counts_may_not(shown: str, printed: str, matches: bool) -> None:
    assert Step("qd", [shown]).missing_in(f"first\n{printed}\n") == ([] if matches else [shown])
