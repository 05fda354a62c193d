"""Tells the replicas that a killed agent is being restarted. Otherwise its node would lose its pods after 2 s."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

import grpc

from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError
from controlplane.base.security import identity
from controlplane.base.timing.default_timeouts import NODE_SUSPECT_S
from controlplane.pb.quarterdeck.v1.node_pb2 import AgentMessage, AgentRestart
from controlplane.pb.quarterdeck.v1.node_pb2_grpc import NodesStub
from controlplane.qd.machine.settings import MachineSettings, pki_of
from controlplane.transport.channel import new_channel
from controlplane.transport.tls import Reloader

__all__ = ["announce_restart"]

log = logging.getLogger("quarterdeck.machine")


async def announce_restart(folder: Path, clock: Clock) -> None:
    """Tell all replicas at once, because some may be down. A failure is only logged."""
    try:
        # The next agent overwrites the file, but only after its imports.
        boot_id = (folder / "node" / "lock").read_text(errors="replace")
        if boot_id and (machine := MachineSettings.load(folder)):
            tls = Reloader(pki_of(folder).files(identity.node(machine.name)), clock=clock)
            message = AgentMessage(restart=AgentRestart(node_name=machine.name, boot_id=boot_id))
            await asyncio.gather(*(_send(message, endpoint, tls) for endpoint in machine.replicas))
    except (ConfigError, OSError) as error:
        log.warning("event=restart_not_announced reason=%r", str(error))


async def _send(message: AgentMessage, endpoint: str, tls: Reloader) -> None:
    async with new_channel(endpoint, credentials=tls) as channel:
        call = NodesStub(channel).Session(iter([message]), timeout=NODE_SUSPECT_S)
        if await call.code() is not grpc.StatusCode.OK:
            log.warning("event=restart_not_announced endpoint=%s reason=%r", endpoint, await call.details())
