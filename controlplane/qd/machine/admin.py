"""The clients, the lock and the output that all maintenance operations share."""

from __future__ import annotations

import asyncio
import getpass
import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Self

from controlplane.base.clock import Clock, SystemClock
from controlplane.base.errors import Code, StatusError
from controlplane.base.rand import Rand, SystemRand
from controlplane.client import ApiClient, EtcdClient, GrpcClient
from controlplane.client.endpoints import CLIENT_CHANNEL_OPTIONS
from controlplane.client.members_client import MembersClient
from controlplane.diagnosis.finding import encodable
from controlplane.diagnosis.maintenance import MaintenanceKind, MaintenanceRecord
from controlplane.local.procfs import own_process
from controlplane.pb.k8s.core_v1_pb2 import Event
from controlplane.qd.machine.maintenance_lock import MaintenanceLock
from controlplane.qd.machine.settings import MachineSettings, own_name
from controlplane.transport.channel import ChannelOptions
from controlplane.transport.tls import Reloader

__all__ = ["ClusterAdmin", "host_name", "login_name", "report_action"]

_NAMESPACE: Final = "kube-system"
_REPORT_S: Final = 5.0


def login_name() -> str:
    """Return the user who has typed the command, also through sudo."""
    try:
        return os.environ.get("SUDO_USER") or getpass.getuser()
    except KeyError, OSError:  # a container's user may have no name
        return str(os.getuid())


class ClusterAdmin:
    """An administrator's connections to a cluster, as a context manager. ``say`` prints a line of progress."""

    def __init__(
        self,
        endpoints: Sequence[str],
        tls: Reloader | None,
        say: Callable[[str], None],
        *,
        clock: Clock | None = None,
        rand: Rand | None = None,
        options: ChannelOptions = CLIENT_CHANNEL_OPTIONS,
    ) -> None:
        self.endpoints, self.tls, self.say = list(dict.fromkeys(endpoints)), tls, say
        self.clock, self.rand = clock or SystemClock(), rand or SystemRand()
        self.store = EtcdClient(self.endpoints, credentials=tls, clock=self.clock, rand=self.rand, first=endpoints[0])
        self.api = GrpcClient(self.endpoints, credentials=tls, first=endpoints[0])
        self.members = MembersClient(self.endpoints, credentials=tls, options=options)
        self.store.pool.options = self.api.pool.options = options
        self.host = host_name(tls)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        for client in (self.store, self.api, self.members):
            await client.close()

    def lock(self, kind: MaintenanceKind, command: str, subject: str = "", *, user: str = "") -> MaintenanceLock:
        """Return the lock for an operation, which ``command`` continues. The command must contain no secret."""
        record = MaintenanceRecord(
            kind=kind,
            subject=subject,
            command=command,
            user=user or login_name(),
            host=self.host,
            process=own_process(),
        )
        report = partial(self.report, user=user)
        return MaintenanceLock(self.store, record, say=self.say, report=report, clock=self.clock, rand=self.rand)

    async def report(self, action: str, *, user: str = "") -> None:
        """Call :func:`report_action` for this user."""
        text = f"{user or login_name()}@{self.host} {action}"
        await report_action(self.api, text, self.say, self.clock, self.rand)


async def report_action(api: ApiClient, text: str, say: Callable[[str], None], clock: Clock, rand: Rand) -> None:
    """Create the Event by which the timeline learns of an action. A failure only prints a warning."""
    event = Event(reason="Maintenance", type="Normal", count=1, message=encodable(text))
    event.metadata.name, event.metadata.namespace = f"maintenance.{rand.token(8).hex()}", _NAMESPACE
    about = event.involvedObject
    about.kind, about.name, about.namespace = "Namespace", _NAMESPACE, _NAMESPACE
    event.source.component = "qd"
    event.firstTimestamp.seconds = event.lastTimestamp.seconds = clock.wall_ms() // 1000
    try:
        async with asyncio.timeout(_REPORT_S):
            await api.create(event)
    except (StatusError, TimeoutError) as error:
        if not isinstance(error, StatusError) or error.code is not Code.PERMISSION_DENIED:
            say(f"warning: `qd timeline` may lack this step: {str(error) or 'the API did not answer in time'}")


def host_name(tls: Reloader | None) -> str:
    """Return the name of the machine that owns these certificates, or the name of this host."""
    if tls is None or not os.access((folder := tls.files.ca.parent.parent) / "machine.json", os.R_OK):
        return own_name()
    machine = MachineSettings.load(folder)
    return own_name() if machine is None else machine.name
