"""A jump of the wall clock removes no machine early."""

import asyncio
from dataclasses import replace

from tests.unit.cloud.elastic_support import QUICK, play


def jump_a_day_ahead(site):
    wall_ms = site.clock.wall_ms
    site.clock.wall_ms = lambda: wall_ms() + 86_400_000


def test_an_unneeded_node_stays_for_its_time():
    async def story(site):
        site.group = replace(QUICK, scale_down_unneeded_time_s=60)
        await asyncio.sleep(20)
        jump_a_day_ahead(site)
        await asyncio.sleep(35)
        assert site.removed == []
        await site.until(lambda: site.removed, 40)

    play(story, machines=2)


def test_a_new_machine_gets_its_time_to_boot():
    async def story(site):
        site.group, site.boot_s = replace(QUICK, max_node_provision_time_s=60), 40
        await site.scale(6)
        await site.until(lambda: len(site.added) > 1, 20)
        await asyncio.sleep(10)
        jump_a_day_ahead(site)
        await site.until(lambda: site.ready() == 6, 40)
        assert site.removed == []

    play(story)
