"""At the beginning of a term, recent and new changes are reconciled before the pass over all objects."""

from __future__ import annotations

import asyncio

from controlplane.controllers.base import Controller
from tests.fakes.world import world


class CountsReconciles(Controller):
    name = "counting"

    def __init__(self, env) -> None:
        super().__init__(env)
        self.reconciled: list[str] = []

    def keys(self):
        return [f"old-{i}" for i in range(40)]

    async def reconcile(self, key):
        self.reconciled.append(key)
        if key == "old-5":
            asyncio.get_running_loop().call_soon(self.enqueue, "new")
        await asyncio.sleep(0)


async def test_recent_and_new_keys_do_not_wait_for_the_first_pass():
    made = []
    async with world([lambda env: made.append(CountsReconciles(env)) or made[0]]) as w:
        (controller,) = made
        controller.enqueue("outdated")
        await w.pass_time(10, step_s=10)
        controller.enqueue("old-39")
        await w.lead()
        order = controller.reconciled
        assert order[0] == "old-39"
        assert order.index("new") - order.index("old-5") <= 8
        assert sorted(order) == sorted(["new", *controller.keys()])


async def test_in_a_large_cluster_the_first_pass_waits_a_second_but_changes_do_not():
    made = []
    async with world([lambda env: made.append(CountsReconciles(env)) or made[0]]) as w:
        (controller,) = made
        w.manager._is_large = lambda: True
        controller.enqueue("recent")
        await w.lead()
        assert controller.reconciled == ["recent"]
        await w.pass_time(1.5)
        assert set(controller.keys()) < set(controller.reconciled)
