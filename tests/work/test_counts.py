"""The work of common operations stays at its recorded counts."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.work.record import Operations, differences

pytestmark = pytest.mark.quick


def test_no_count_differs_from_its_record() -> None:
    command = [sys.executable, "-m", "tests.work"]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.fail(done.stdout + done.stderr, pytrace=False)


def put(unit: str, **modules: int) -> Operations:
    return {"put": {unit: {f"{name}.py:function": count for name, count in modules.items()}}}


def test_a_rise_above_five_percent_names_the_modules_that_grew() -> None:
    recorded = put("calls", raft=600, store=400)
    assert differences(recorded, put("calls", raft=650, store=400)) == []
    assert differences(recorded, put("calls", raft=590, store=420, new=41)) == [
        "put: calls rose from 1,000 to 1,051 (new.py +41, store.py +20)"
    ]


def test_a_fall_of_more_than_ten_percent_needs_a_new_record() -> None:
    recorded = put("calls", raft=1000)
    assert differences(recorded, put("calls", raft=900)) == []
    assert differences(recorded, put("calls", raft=899)) == ["put: calls fell from 1,000 to 899 (raft.py -101)"]


def test_the_first_conversion_of_an_operation_is_a_rise() -> None:
    assert differences({"put": {}}, put("JSON encodings", store=1)) == [
        "put: JSON encodings rose from 0 to 1 (store.py +1)"
    ]


def test_differences_reports_a_missing_operation() -> None:
    assert differences(put("syncs", log=3), {}) == ["put: syncs fell from 3 to 0 (log.py -3)"]
