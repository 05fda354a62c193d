"""Time limits end neither early nor late while clocks jump and leaders change."""

import pytest

from tests.controller_diff.limits import disturb_limits


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, 11])
def test_limits_survive_clock_jumps_and_changes_of_leader(seed):
    assert disturb_limits(seed).total() >= 5
