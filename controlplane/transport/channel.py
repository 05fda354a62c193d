"""Create gRPC channels. All options are set explicitly.

No other module creates a ``grpc.aio.Channel``. Callers implement retries and fail-over between endpoints themselves,
because only they know which calls are safe to repeat.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Final

import grpc

from controlplane.transport.tls import Reloader

__all__ = ["ChannelCache", "ChannelOptions", "Credentials", "credentials_now", "new_channel"]

#: The credentials of a channel: either fixed ones, or a Reloader that reads the current files for each new channel.
Credentials = grpc.ChannelCredentials | Reloader

_UNLIMITED: Final = -1
#: The time that running calls get to end after their channel was replaced.
_GRACE_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class ChannelOptions:
    """The options of a channel.

    Attributes:
        send_bytes_max: maximum size of a request. It is larger than the server's limit, so that callers get the
            server's error.
        recv_bytes_max: maximum size of a response; -1 means unlimited.
        keepalive_time_ms: interval between pings on an idle connection. If it is below the server's minimum (5 s for
            etcd, 0.3 s for our replicas), the server closes the connection.
        keepalive_without_calls: whether to ping while no call is open. Servers that forbid this, such as etcd, close
            the connection after the third such ping.
        keepalive_timeout_ms: timeout for the answer to a ping, after which the connection is closed. This detects dead
            hosts.
        ping_timeout_ms: replaces that timeout for pings. Then ``keepalive_timeout_ms`` limits only the time in which
            the peer's kernel must acknowledge data, which it also does for a process that is slow or paused.
        idle_ms: a connection without calls is closed after this time.
        connect_ms: timeout for connecting, including handshakes. If it is too short for a slow link or a busy machine,
            every attempt is cut off and the client never connects. If it is too long, a lost first packet delays the
            connection to a cluster that has recovered; the packet is sent again after a second.
        reconnect_initial_ms, reconnect_max_ms: minimum and maximum back-off between connection attempts. If connections
            are refused at once, only this determines the delay.
        window_bytes: the data that a stream may have in flight. None: gRPC adapts it, which costs a ping for nearly
            every message of a quiet connection.
    """

    send_bytes_max: int = _UNLIMITED
    recv_bytes_max: int = _UNLIMITED
    keepalive_time_ms: int = 10_000
    keepalive_timeout_ms: int = 3_000
    keepalive_without_calls: bool = True
    ping_timeout_ms: int | None = None
    idle_ms: int = 1_800_000
    connect_ms: int = 2_000
    reconnect_initial_ms: int = 100
    reconnect_max_ms: int = 1_000
    window_bytes: int | None = None

    def channel_args(self) -> list[tuple[str, int]]:
        """The options as channel arguments of gRPC core."""
        window = [("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", self.window_bytes or 0)]
        return [
            *(window if self.window_bytes else ()),
            ("grpc.max_send_message_length", self.send_bytes_max),
            ("grpc.max_receive_message_length", self.recv_bytes_max),
            ("grpc.keepalive_time_ms", self.keepalive_time_ms),
            ("grpc.keepalive_timeout_ms", self.keepalive_timeout_ms),
            # This is the effective timeout. Without it, gRPC core waits a minute for the answer to a ping
            # (measured with version 1.85).
            ("grpc.http2.ping_timeout_ms", self.ping_timeout_ms or self.keepalive_timeout_ms),
            ("grpc.client_idle_timeout_ms", self.idle_ms),
            ("grpc.keepalive_permit_without_calls", int(self.keepalive_without_calls)),
            ("grpc.http2.max_pings_without_data", 0),
            ("grpc.min_reconnect_backoff_ms", self.connect_ms),
            ("grpc.initial_reconnect_backoff_ms", self.reconnect_initial_ms),
            ("grpc.max_reconnect_backoff_ms", self.reconnect_max_ms),
            # Clients retry by themselves. Retries by gRPC would repeat writes without a request id.
            ("grpc.enable_retries", 0),
            # Each channel has its own connection. Otherwise all channels to an endpoint would share one
            # connection and fail together.
            ("grpc.use_local_subchannel_pool", 1),
            # Loopback and cluster addresses are never reached through the proxy in the environment.
            ("grpc.enable_http_proxy", 0),
        ]


def new_channel(
    endpoint: str,
    options: ChannelOptions | None = None,
    *,
    credentials: Credentials | None = None,
    server_name: str = "",
) -> grpc.aio.Channel:
    """Create a channel to ``host:port``. It connects at the first call. The caller must close it.

    Args:
        credentials: TLS credentials, or None for no TLS. The server's certificate must be valid for the host in
            ``endpoint``.
        server_name: a name that the server's certificate must have instead.
    """
    args: list[tuple[str, int | str]] = [*(options or ChannelOptions()).channel_args()]
    now = credentials_now(credentials)
    if now is None:
        return grpc.aio.insecure_channel(endpoint, options=args)
    if server_name:
        args.append(("grpc.ssl_target_name_override", server_name))
    return grpc.aio.secure_channel(endpoint, now, options=args)


def credentials_now(credentials: Credentials | None) -> grpc.ChannelCredentials | None:
    """The current credentials. The result is the same object until they change."""
    return credentials.channel_credentials() if isinstance(credentials, Reloader) else credentials


class ChannelCache:
    """One channel for each endpoint. Close the cache after use.

    A channel keeps its first certificate and authorities, and could not connect again after these have expired or were
    replaced. So the cache replaces a channel when the credentials have changed.
    """

    def __init__(self, options: ChannelOptions, credentials: Credentials | None) -> None:
        self._options = options
        self._credentials = credentials
        self._channels: dict[str, tuple[grpc.aio.Channel, grpc.ChannelCredentials | None]] = {}
        self._closing: dict[asyncio.Task[None], grpc.aio.Channel] = {}

    def to(self, endpoint: str) -> grpc.aio.Channel:
        """Return a channel to ``host:port`` that has the current credentials."""
        current = credentials_now(self._credentials)
        if endpoint in self._channels:
            channel, credentials = self._channels[endpoint]
            if credentials is current:
                return channel
            closing = asyncio.create_task(channel.close(_GRACE_S))
            self._closing[closing] = channel
            closing.add_done_callback(self._closing.pop)
        channel = new_channel(endpoint, self._options, credentials=current)
        self._channels[endpoint] = channel, current
        return channel

    async def close(self) -> None:
        """Close all channels, and cancel their calls."""
        closing = dict(self._closing)
        channels = [*closing.values(), *(channel for channel, _ in self._channels.values())]
        self._channels.clear()
        for channel in channels:
            await channel.close()
        for task in closing:
            task.cancel()
        if closing:
            await asyncio.wait(closing)
