"""The endpoints of the replicas, and the endpoint that a client currently uses.

A client stays with one replica while that replica answers. Reads from a single replica never go back in time, so this
keeps reads in order without extra cost. If the replica does not answer, the client switches to the next one. Unless the
caller names the first endpoint, it is chosen at random, so that clients are spread over the replicas.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable, Sequence
from typing import Final

import grpc

from controlplane.base.errors import ConfigError
from controlplane.base.rand import Rand
from controlplane.transport.channel import ChannelOptions, Credentials, credentials_now, new_channel

__all__ = ["CLIENT_CHANNEL_OPTIONS", "ETCD_CHANNEL_OPTIONS", "EndpointPool", "parse_endpoints"]

#: A paused or disconnected replica keeps its connections open, and only a ping reveals that. A ping is
#: sent after 1 s and may take 1 s, so a long-lived stream notices a failure within 2 s. Single calls have
#: their own, shorter deadlines.
CLIENT_CHANNEL_OPTIONS = ChannelOptions(
    keepalive_time_ms=1_000, keepalive_timeout_ms=1_000, reconnect_initial_ms=50, reconnect_max_ms=500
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
#: The time that calls get to end after their channel was replaced. It is longer than their timeout.
_GRACE_S = 60.0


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
        self._credentials = credentials
        self._shown = credentials_now(credentials)
        self._channels: dict[str, grpc.aio.Channel] = {}
        #: Channels with a certificate that has been renewed since. Calls in flight may still use them.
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
        that.

        If the client certificate was renewed, new connections use the new one from now on, because the replica may have
        refused the old one.
        """
        if (shown := credentials_now(self._credentials)) is not self._shown:
            self._shown = shown
            self._outdated += self._channels.values()
            self._channels.clear()
        if endpoint == self.current:
            self._current = (self._current + 1) % len(self._endpoints)
            self.switches += 1

    def reconnect(self, options: ChannelOptions) -> None:
        """Use new channels with other options. The old ones close when their calls have ended, so they must have no
        open watch."""
        self.options = options
        for channel in self._channels.values():
            closing = asyncio.create_task(channel.close(_GRACE_S))
            self._closing[closing] = channel
            closing.add_done_callback(self._closing.pop)
        self._channels.clear()

    async def close(self) -> None:
        """Close all channels. Calls in flight are cancelled."""
        channels = [*self._channels.values(), *self._outdated, *self._closing.values()]
        self._outdated.clear()
        self._channels.clear()
        await asyncio.gather(*(channel.close() for channel in channels))
