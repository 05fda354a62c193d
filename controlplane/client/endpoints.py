"""The endpoints of the replicas, and the endpoint that a client currently uses.

A client stays with one replica while that replica answers. Reads from a single replica never go back in time, so this
keeps reads in order without extra cost. If the replica does not answer, the client switches to the next one. Unless the
caller names the first endpoint, it is chosen at random, so that clients are spread over the replicas.

A slow replica keeps its connections, because a new one would cost it a handshake. A stream leaves a silent replica only
after another replica has answered (:meth:`EndpointPool.watching`).
"""

from __future__ import annotations

import asyncio
import math
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final

import grpc

from controlplane.base.clock import Clock, SystemClock, run_until_first
from controlplane.base.errors import ConfigError
from controlplane.base.event_loop.cancellation import shielded
from controlplane.base.rand import Rand
from controlplane.base.timing.default_timeouts import REPLICA_SILENT_S
from controlplane.base.timing.patience import Patience, within
from controlplane.transport.channel import ChannelOptions, Credentials, credentials_now, new_channel

__all__ = [
    "CLIENT_CHANNEL_OPTIONS",
    "ETCD_CHANNEL_OPTIONS",
    "PATIENT_CHANNEL_OPTIONS",
    "EndpointPool",
    "parse_endpoints",
]

#: A paused or disconnected replica keeps its connections open, and only a ping reveals that. A ping is
#: sent after 1 s and may take 1 s, so a long-lived stream notices a failure within 2 s. Single calls have
#: their own, shorter deadlines.
CLIENT_CHANNEL_OPTIONS = ChannelOptions(
    keepalive_time_ms=1_000, keepalive_timeout_ms=1_000, reconnect_initial_ms=50, reconnect_max_ms=500
)
#: Options for callers that notice a paused replica themselves. A connection ends if the replica's machine acknowledges
#: nothing for 2 s. A slow process gets a minute for its handshake, and half a minute for a ping.
PATIENT_CHANNEL_OPTIONS = ChannelOptions(
    keepalive_time_ms=20_000,
    keepalive_timeout_ms=2_000,
    keepalive_without_calls=False,
    ping_timeout_ms=30_000,
    idle_ms=30_000,
    connect_ms=60_000,
    reconnect_initial_ms=50,
    reconnect_max_ms=500,
    window_bytes=4 * 1024 * 1024,
)
#: Options for connections to etcd itself. etcd closes connections that ping more often than every 5 s (its
#: --grpc-keepalive-min-time), or that ping without an open call.
ETCD_CHANNEL_OPTIONS = ChannelOptions(
    keepalive_time_ms=6_000,
    keepalive_timeout_ms=2_000,
    keepalive_without_calls=False,
    reconnect_initial_ms=50,
    reconnect_max_ms=500,
)


_SCHEME: Final = re.compile(r"^https?://", re.IGNORECASE)


def parse_endpoints(text: str) -> list[str]:
    """Parse ``host:port,host:port`` into a list. A prefix such as ``https://``, which etcdctl requires, is removed.

    Raises:
        ConfigError: the list is empty, or an endpoint is not ``host:port``.
    """
    endpoints = [_SCHEME.sub("", part.strip()).rstrip("/") for part in text.split(",") if part.strip()]
    if not endpoints:
        raise ConfigError("no endpoint given; want host:port, or several separated by commas")
    for endpoint in endpoints:
        host, _, port = endpoint.rpartition(":")
        if not host or not port.isdecimal() or not 0 < int(port) < 65_536:
            raise ConfigError(f"endpoint {endpoint!r} is not host:port")
    return endpoints


#: The most endpoints that a pool learns. A cluster has a few replicas, but may replace them many times.
_ENDPOINTS_MAX = 64
#: The longest silence of a replica after which a stream asks another one. Each further replica is asked this much
#: later, because a question may cost a handshake.
_SILENCE_MAX_S: Final = 8.0
_HEALTH_CHECK: Final = "/grpc.health.v1.Health/Check"


class EndpointPool:
    """The channels to all replicas, which are created on first use, and the current endpoint."""

    def __init__(
        self,
        endpoints: Sequence[str],
        *,
        rand: Rand,
        options: ChannelOptions = CLIENT_CHANNEL_OPTIONS,
        credentials: Credentials | None = None,
        first: str | None = None,
        clock: Clock | None = None,
    ) -> None:
        if not endpoints:
            raise ConfigError("a client needs at least one endpoint")
        self._endpoints = list(dict.fromkeys(endpoints))
        if first is None:
            self._current = rand.randint(0, len(self._endpoints) - 1)
        elif first in self._endpoints:
            self._current = self._endpoints.index(first)
        else:
            raise ConfigError(f"the first endpoint {first!r} is not one of {', '.join(self._endpoints)}")
        #: How often the pool has left its current endpoint. Open streams stay on their endpoint.
        self.switches = 0
        #: The options of new channels.
        self.options = options
        #: The time without a sign of life after which :meth:`watching` asks a replica for one.
        self.ping_s = REPLICA_SILENT_S
        self._heard_s: dict[str, float] = {}
        self._patience = Patience(longest_s=_SILENCE_MAX_S)
        self._clock = clock or SystemClock()
        self._rand = rand
        self._credentials = credentials
        self._shown = credentials_now(credentials)
        self._channels: dict[str, grpc.aio.Channel] = {}
        #: Channels that were replaced, for example after a renewal of the certificate. Calls may still use them.
        self._outdated: list[grpc.aio.Channel] = []
        self._closing: dict[asyncio.Task[None], grpc.aio.Channel] = {}

    @property
    def current(self) -> str:
        """The endpoint to use now."""
        return self._endpoints[self._current]

    @property
    def endpoints(self) -> Sequence[str]:
        """All endpoints, in the order in which they are tried."""
        return tuple(self._endpoints)

    def add(self, endpoints: Iterable[str]) -> None:
        """Also use these endpoints from now on. Endpoints beyond the limit of the pool are ignored."""
        for endpoint in endpoints:
            if endpoint not in self._endpoints and len(self._endpoints) < _ENDPOINTS_MAX:
                self._endpoints.append(endpoint)

    def channel(self, endpoint: str) -> grpc.aio.Channel:
        """The channel to an endpoint of this pool. Call this on the event loop that will use the channel."""
        channel = self._channels.get(endpoint)
        if channel is None:
            channel = new_channel(endpoint, self.options, credentials=self._credentials)
            self._channels[endpoint] = channel
        return channel

    def failed(self, endpoint: str) -> None:
        """Report that an endpoint did not answer. The pool switches to the next one, unless another call already caused
        that. A channel that cannot connect is closed, because it would try again without a caller."""
        self.use_current_credentials()  # the replica may have refused the old ones
        channel = self._channels.get(endpoint)
        if channel is not None and channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
            self.renew(endpoint)
        if endpoint == self.current:
            self._current = (self._current + 1) % len(self._endpoints)
            self.switches += 1

    def use_current_credentials(self) -> None:
        """Use new connections for further calls if the certificate or the authorities have changed."""
        if (shown := credentials_now(self._credentials)) is not self._shown:
            self._shown = shown
            for endpoint in list(self._channels):
                self.renew(endpoint)

    def settle_on(self, endpoint: str) -> None:
        """Use this endpoint now, and after it the others in a random order. So the clients of a failed replica do not
        all move to the same one."""
        self._endpoints.sort(key=lambda one: (one != endpoint, self._rand.random()))
        self._current = 0

    def renew(self, endpoint: str) -> None:
        """Use a new connection for further calls to an endpoint. Open calls continue, and replaced channels close once
        they have no connection. Otherwise those would connect again by themselves."""
        if endpoint in self._channels:
            self._outdated.append(self._channels.pop(endpoint))
        for channel in [one for one in self._outdated if one.get_state() is not grpc.ChannelConnectivity.READY]:
            self._outdated.remove(channel)
            closing = asyncio.create_task(channel.close(math.inf))  # it waits for open calls
            self._closing[closing] = channel
            closing.add_done_callback(self._closing.pop)

    def heard(self, endpoint: str) -> None:
        """Record a sign of life of a replica."""
        self._heard_s[endpoint] = self._clock.monotonic()

    @contextmanager
    def watching(self, endpoint: str, call: grpc.aio.Call) -> Iterator[None]:
        """Cancel a stream once its replica is silent and another one answers, or if there is no other one. A read in
        the block then raises AioRpcError with UNAVAILABLE."""
        is_outdone = asyncio.Event()

        async def watch() -> None:
            await self._until_outdone(endpoint)
            is_outdone.set()
            call.cancel()

        watcher = asyncio.create_task(watch())

        def stop_watching(_call: object) -> None:
            watcher.cancel()

        call.add_done_callback(stop_watching)
        try:
            yield
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if not is_outdone.is_set() or task is None or task.cancelling():
                raise
            metadata = grpc.aio.Metadata()
            text = f"{endpoint} does not answer"
            raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, metadata, metadata, text) from None
        finally:
            watcher.cancel()

    async def _until_outdone(self, endpoint: str) -> None:
        clock = self._clock
        await clock.sleep(self.ping_s)
        while True:
            began_s = clock.monotonic()
            if (left_s := self._heard_s.get(endpoint, -math.inf) + self.ping_s - began_s) > 0:
                await clock.sleep(max(left_s, self.ping_s / 10))
                continue
            limit_s = self._patience.limit_s(self.ping_s, began_s)
            own = asyncio.create_task(self._ping(endpoint))
            try:
                with suppress(TimeoutError):
                    await within(clock, limit_s, shielded(own))
                if not own.done() and len(self._endpoints) == 1:
                    self._patience.missed(limit_s, clock.monotonic())
                    if self.channel(endpoint).get_state() is grpc.ChannelConnectivity.READY:
                        self.renew(endpoint)  # the address may be that of a load balancer
                elif not own.done():
                    position = self._endpoints.index(endpoint)
                    others = self._endpoints[position + 1 :] + self._endpoints[:position]  # as a session tries them
                    pings = (self._ping(one, number * _SILENCE_MAX_S) for number, one in enumerate(others))
                    await run_until_first(asyncio.wait({own}), *pings)
                if self._heard_s.get(endpoint, -math.inf) < began_s:
                    return
                self._patience.answered(clock.monotonic() - began_s, clock.monotonic())
            finally:
                own.cancel()

    async def _ping(self, endpoint: str, after_s: float = 0.0) -> None:
        """Return when a replica has answered, even if only with an error."""
        await self._clock.sleep(after_s)
        while True:
            try:
                check: Any = self.channel(endpoint).unary_unary(_HEALTH_CHECK)
                await check(b"")
            except grpc.aio.AioRpcError as error:
                if error.code() is grpc.StatusCode.UNAVAILABLE:
                    await self._clock.sleep(self.ping_s)
                    continue
            self.heard(endpoint)
            return

    async def close(self) -> None:
        """Close all channels. Calls in flight are cancelled."""
        channels = [*self._channels.values(), *self._outdated, *self._closing.values()]
        self._outdated.clear()
        self._channels.clear()
        await asyncio.gather(*(channel.close() for channel in channels))
