"""Controllers whose ``reconcile`` a test calls by hand, while their caches miss all later writes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from controlplane.base.rand import SeededRand
from controlplane.client.fenced import FencedClient
from controlplane.client.shared import SharedInformers
from controlplane.controllers.base import Environment
from controlplane.controllers.indexes import BY_OWNER, add_indexes, owners
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from tests.fakes.api import FakeApi
from tests.fakes.world import RecordedEvents


async def with_frozen_caches[T](api: FakeApi, make: Callable[[Environment], T]) -> T:
    """Create a controller of a leader. Its caches keep the objects that ``api`` has now."""
    rand = SeededRand(1)
    caches = SharedInformers(api, clock=api.clock, rand=rand)
    add_indexes(caches)
    client = FencedClient(api)
    client.grant(api.begin_term())
    made = make(Environment(client, caches, RecordedEvents(), api.clock, rand))
    for kind, cache in caches.all():
        if kind.message is Unstructured:  # otherwise the garbage collector adds this index
            cache.add_index(BY_OWNER, owners)
    running = asyncio.create_task(caches.run())
    await caches.wait_for(0)
    await caches.wait_for_all_kinds()
    running.cancel()
    await asyncio.wait([running])
    return made
