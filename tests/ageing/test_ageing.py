"""Nothing in a replica grows without a limit."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter

import pytest

from tests.ageing.census import growing


def test_a_slow_leak_grows_but_a_sawtooth_and_a_filled_cache_do_not():
    weeks = [Counter(leak=week + week % 3, sawtooth=100 * (week % 5), cache=min(week, 10)) for week in range(52)]
    assert list(growing(weeks)) == ["leak"]


@pytest.mark.long
@pytest.mark.timeout(600)
def test_all_containers_metrics_and_folders_reach_a_plateau():
    done = subprocess.run([sys.executable, "-m", "tests.ageing", "--weeks", "24"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
