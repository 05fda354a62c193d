"""The clients, the lock and the output that all maintenance operations share."""

from __future__ import annotations

import asyncio
import getpass
import os
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final, Self

from controlplane.base.clock import Clock, SystemClock
from controlplane.base.errors import Code, StatusError
from controlplane.base.rand import Rand, SystemRand
from controlplane.client import EtcdClient, GrpcClient
from controlplane.client.endpoints import CLIENT_CHANNEL_OPTIONS
from controlplane.client.members_client import MembersClient
from controlplane.diagnosis.finding import encodable
from controlplane.diagnosis.maintenance import MaintenanceKind, MaintenanceRecord
from controlplane.local.procfs import own_process
from controlplane.machine.maintenance_lock import MaintenanceLock
from controlplane.machine.settings import MachineSettings, own_name
from controlplane.pb.k8s.core_v1_pb2 import Event
from controlplane.transport.channel import ChannelOptions
from controlplane.transport.tls import Reloader

__all__ = ["ClusterAdmin", "login_name"]

_NAMESPACE: Final = "kube-system"
_REPORT_S: Final = 5.0


def login_name() -> str:
    """Return the user who has typed the command, also through sudo."""
    try:
        return os.environ.get("SUDO_USER") or getpass.getuser()
    except (KeyError, OSError):  # a container's user may have no name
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
        self.host = _host_of(tls.files.ca.parent.parent) if tls is not None else own_name()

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
        """Create the Event by which the timeline learns of an action of this user. A failure only prints a warning."""
        event = Event(reason="Maintenance", type="Normal", count=1)
        event.message = encodable(f"{user or login_name()}@{self.host} {action}")
        event.metadata.name, event.metadata.namespace = f"maintenance.{self.rand.token(8).hex()}", _NAMESPACE
        about = event.involvedObject
        about.kind, about.name, about.namespace = "Namespace", _NAMESPACE, _NAMESPACE
        event.source.component = "qd"
        event.firstTimestamp.seconds = event.lastTimestamp.seconds = self.clock.wall_ms() // 1000
        try:
            async with asyncio.timeout(_REPORT_S):
                await self.api.create(event)
        except (StatusError, TimeoutError) as error:
            if not isinstance(error, StatusError) or error.code is not Code.PERMISSION_DENIED:
                self.say(f"warning: `qd timeline` may lack this step: {str(error) or 'the API did not answer in time'}")


def _host_of(folder: Path) -> str:
    machine = MachineSettings.load(folder) if os.access(folder / "machine.json", os.R_OK) else None
    return own_name() if machine is None else machine.name
