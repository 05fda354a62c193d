"""Whole clusters back up to places, and new machines restore them."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tools.drill.site import DrillSite, until

pytestmark = [pytest.mark.needs("restic", "restic"), pytest.mark.hosts, pytest.mark.timeout(600)]

GOLDEN = Path(__file__).parents[1] / "golden"


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[DrillSite]:
    made = DrillSite(tmp_path, 25_600)
    try:
        yield made
    finally:
        await made.destroy()


async def wait_for_starts(site: DrillSite, node: str, count: int) -> None:
    """Wait until the pod, which adds a line to its volume at each start, has that many lines."""
    await until(
        f"the volume has {count} lines",
        lambda: [path.read_text() for path in site.volumes(node).glob("[!.]*/starts")] == ["started\n" * count],
    )


@pytest.mark.parametrize("version", sorted(path.parent.name for path in GOLDEN.glob("*/place.key")))
async def test_the_place_of_an_earlier_release_is_restored_and_used_again(site: DrillSite, version: str) -> None:
    shutil.copytree(GOLDEN / version / "place", site.folder / "place")
    output = await site.found("n1", "--restore", "place", "--key-file", str(GOLDEN / version / "place.key"))
    assert "its certificates stay valid" in output
    assert (site.folder / "n1/pki/ca.crt").read_text() == (GOLDEN / version / "place-ca.crt").read_text()
    await site.join("n2")
    await wait_for_starts(site, "n2", 2)
    assert "default/data: " in await site.qd("backup", "now")
