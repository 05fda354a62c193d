"""A sweep examines only the pods and Events that it may delete, because a large cluster has very many others."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.rand import SeededRand
from controlplane.client.shared import SharedInformers
from controlplane.controllers.cluster.cleanup import EventSweeper, PodSweeper
from controlplane.controllers.cluster.cleanup_decide import EVENT_TTL_S, FINISHED_PODS_MAX
from controlplane.pb.k8s.core_v1_pb2 import Event, Pod

NOW_S = 1_000_030


async def swept(controller: Any, key: str, objects: list[Any]) -> list[str]:
    """Return the names of the objects that one sweep deletes. The sweep cannot list the whole cache."""
    caches, deleted = SharedInformers(Mock(), clock=ManualClock(), rand=SeededRand(1)), list[str]()

    async def each(_action: Any, chosen: list[Any]) -> None:
        deleted.extend(one.metadata.name for one in chosen)

    clock = SimpleNamespace(wall_ms=lambda: 1000 * NOW_S)
    sweeper = controller(Mock(caches=caches, clock=clock, bulk=SimpleNamespace(each=each)))
    cache: Any = caches.of(type(objects[0]))
    cache.advance(1, objects)
    cache.list = None
    await sweeper.reconcile(key)
    return deleted


@pytest.mark.quick
async def test_only_events_beyond_their_lifetime_are_deleted() -> None:
    ages_s = 0, EVENT_TTL_S - 1, EVENT_TTL_S, 100 * EVENT_TTL_S
    events = [Event(metadata={"name": str(age_s)}, lastTimestamp={"seconds": NOW_S - age_s}) for age_s in ages_s]
    assert await swept(EventSweeper, "events", events) == [str(100 * EVENT_TTL_S), str(EVENT_TTL_S)]


async def test_only_the_oldest_finished_pod_beyond_the_limit_is_deleted() -> None:
    pods = [
        Pod(metadata={"name": str(number), "creationTimestamp": {"seconds": number}}, status={"phase": phase})
        for number, phase in enumerate(["Running", "Failed", *["Succeeded"] * FINISHED_PODS_MAX])
    ]
    assert await swept(PodSweeper, "/finished", pods) == ["1"]
