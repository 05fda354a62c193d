"""A watch on etcd that continues when a member or a connection fails.

:func:`follow` stores the revision at which the next stream must start. This revision only increases. It moves past
delivered events, and past revisions for which etcd has reported that there are no events. Older events are never
delivered. So no event is lost or delivered twice, however many streams the watch uses.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import ExitStack, closing
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError
from controlplane.base.rand import Rand
from controlplane.base.timing.backoff import Backoff
from controlplane.external_etcd import metrics
from controlplane.external_etcd.connection import RETRIED, EtcdConnection, EtcdStream
from controlplane.pb.etcd import rpc_pb2 as e

_log = logging.getLogger("quarterdeck.store")

PROGRESS_REQUEST: Final = e.WatchRequest(progress_request=e.WatchProgressRequest())


async def follow(
    connection: EtcdConnection,
    request: e.WatchCreateRequest,
    *,
    clock: Clock,
    rand: Rand,
    progress_every_s: float,
    progress_is_sound: Callable[[str], Awaitable[bool | None]],
    starts_early: bool = False,
) -> AsyncGenerator[e.WatchResponse]:
    """Yield the responses of one watch. The revision in a header is the one up to which the watch is complete.

    Args:
        progress_is_sound: returns whether a member's answers to progress requests are reliable.
        starts_early: open each stream one revision early, because etcd may omit deletions at the compacted revision.
            A refusal then names the revision after the compacted one, which is the first at which a client can resume.

    Raises:
        StatusError: etcd refuses, for a reason that would also apply to another attempt.
    """
    create = e.WatchCreateRequest()
    create.CopyFrom(request)
    early_revisions = 1 if starts_early else 0
    backoff = Backoff(rand, base_s=0.02, cap_s=0.5)
    while True:
        try:
            with closing(await connection.watch()) as stream, ExitStack() as stack:
                opening = e.WatchRequest(create_request=create)
                if create.start_revision > 1:
                    opening.create_request.start_revision -= early_revisions
                stream.send(opening)
                if request.progress_notify:
                    asking = _ask_for_progress(stream, clock, progress_every_s, progress_is_sound)
                    stack.callback(asyncio.create_task(asking).cancel)
                while True:
                    for response in await stream.read():
                        backoff.reset()
                        if (handed := _advance(create, response, early_revisions)) is not None:
                            yield handed
                        if response.canceled:
                            return
        except StatusError as error:
            if error.code is Code.OUT_OF_RANGE:  # the revision is from before a move or a restore
                yield e.WatchResponse(canceled=True, compact_revision=connection.offset + 1 + early_revisions)
                return
            if error.code not in RETRIED:
                raise
            _log.debug("event=watch-resumes key=%r reason=%s", request.key, error.message)
        metrics.WATCH_RESUMES.inc()
        await clock.sleep(backoff.next_s())


def _advance(create: e.WatchCreateRequest, response: e.WatchResponse, early_revisions: int) -> e.WatchResponse | None:
    """Move ``create.start_revision`` past a response. Return the part of the response to deliver, or None."""
    revision = response.header.revision
    if response.canceled:
        if response.compact_revision:
            response.compact_revision += early_revisions
        return response
    if response.created:
        # A watch without a start revision begins at the next revision. Keep that revision for the next stream, in case
        # this stream ends before its first event.
        create.start_revision = create.start_revision or revision + 1
        return None
    if not response.events:
        if revision < create.start_revision:
            return None
        create.start_revision = revision + 1
        return response if create.progress_notify else None
    fresh = [event for event in response.events if event.kv.mod_revision >= create.start_revision]
    if not fresh:
        return None
    create.start_revision = fresh[-1].kv.mod_revision + 1
    handed = e.WatchResponse(header=response.header, watch_id=response.watch_id, events=fresh)
    handed.header.revision = create.start_revision - 1
    return handed


async def _ask_for_progress(
    stream: EtcdStream, clock: Clock, every_s: float, is_sound: Callable[[str], Awaitable[bool | None]]
) -> None:
    """Request progress notifications regularly, unless the member's answers are unreliable."""
    sound: bool | None = None
    while sound is not False:
        await clock.sleep(every_s)
        if sound := sound or await is_sound(stream.endpoint):
            stream.send(PROGRESS_REQUEST)
