"""Applies and updates by several managers have the same results as on kube-apiserver 1.34.3: its conflicts, its order
of lists and its field owners.

``record_apply`` recorded the expected results."""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.unit.rest.record_apply import RECORD, asked, outline
from tests.unit.rest.server_support import Site


@pytest.mark.parametrize("steps", json.loads(RECORD.read_text()), ids=range(8))
async def test_managers_meet_as_on_kube_apiserver(steps: list[dict[str, Any]]) -> None:
    async with Site() as site:
        for number, step in enumerate(steps):
            url, body, kind = asked(step)
            _, answer = await site.ask("PATCH", url, body, kind)
            assert outline(answer) == step["answer"], f"step {number}"
