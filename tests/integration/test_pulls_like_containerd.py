"""containerd judges the agent's pulls: both pull each case, and must end with the same files or both refuse."""

from __future__ import annotations

import asyncio

import pytest

from node.runtime.base import ImageError
from tests.integration.judging_containerd import files, judging_containerd
from tests.unit.node.images.node import Node
from tests.unit.node.images.pull_cases import CASES, staged

pytestmark = [pytest.mark.slow, pytest.mark.needs("containerd", "containerd")]


@pytest.fixture(scope="module")
def containerd():
    with judging_containerd() as judge:
        yield judge


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
async def test_the_agent_and_containerd_get_the_same_files_or_both_refuse(containerd, case, tmp_path, monkeypatch):
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    node = Node(tmp_path)
    await node.store.start()
    async with staged(case, tmp_path) as scene:
        try:
            ours = files(await scene.pull(node))
        except ImageError as error:
            ours = str(error)
    await node.store.close()
    async with staged(case, tmp_path) as scene:
        theirs = await asyncio.to_thread(containerd.pull, scene)
    assert isinstance(ours, str) == bool(case.refusal), ours
    if isinstance(ours, str) != isinstance(theirs, str):
        assert case.difference, f"the agent: {str(ours)[:300]}\ncontainerd: {str(theirs)[:300]}"
    elif not case.refusal:
        assert ours == theirs
