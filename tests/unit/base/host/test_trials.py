"""One slow test of the machine does not decide what an agent can do."""

import subprocess
from unittest.mock import Mock

import pytest

from controlplane.base.host.trials import despite_timeouts

TIMEOUT = subprocess.TimeoutExpired("unshare", 1)


def test_a_trial_is_repeated_after_a_timeout_but_not_for_ever():
    assert despite_timeouts(Mock(side_effect=[TIMEOUT, "works"])) == "works"
    with pytest.raises(subprocess.TimeoutExpired):
        despite_timeouts(Mock(side_effect=TIMEOUT))
