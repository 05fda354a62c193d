"""Times in the formats that people write."""

from __future__ import annotations

import pytest

from controlplane.base.errors import ConfigError
from controlplane.qd.procedures.snapshots.source import parse_time_ms


def test_a_time_with_a_zone_is_that_moment():
    assert parse_time_ms("1970-01-01T00:01:00.5Z") == 60_500


@pytest.mark.parametrize("text", ["2026-12-24 12.30", "2026-12-24T12,30", "24.12.2026 12:30", "noon"])
def test_what_could_mean_another_time_is_refused(text):
    with pytest.raises(ConfigError, match="--to-time"):
        parse_time_ms(text)
