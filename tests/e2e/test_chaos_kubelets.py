"""The experiments with kubelets fail on a cluster that gives a kubelet up too early."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.judge.findings import Verdict
from tests.broken import BUILDS, play
from tests.e2e.kubelets import NEEDS_KUBELET, need_kubelets

pytestmark = [pytest.mark.long, pytest.mark.hosts, pytest.mark.timeout(1500), NEEDS_KUBELET]


async def test_a_leader_that_gives_a_kubelet_up_early_fails(tmp_path: Path) -> None:
    need_kubelets(tmp_path)
    said: list[str] = []
    build = BUILDS["impatient-with-kubelets"]
    found = await play(build, tmp_path / ".quarterdeck", port_base=20_650, hosts="netns", say=said.append)
    assert found.verdict is Verdict.FAIL, "\n".join(said)
    assert any("must stay Ready for 30 s" in line for line in said), "\n".join(said)
