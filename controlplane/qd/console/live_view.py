"""Opens the live view of a cluster, which ``qd console`` and ``qd status --watch`` show."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand
from controlplane.client import GrpcClient
from controlplane.qd.cli_common.common import CliSettings
from controlplane.qd.cli_common.reach import is_about_tls
from controlplane.qd.console.history import ConsoleHistory
from controlplane.qd.console.live import LiveSections
from controlplane.qd.console.replicas import ReplicaMonitor

__all__ = ["console_client", "live_view"]


@asynccontextmanager
async def live_view(
    settings: CliSettings, machine: Callable[[], dict[str, Any]] | None, *, forecasts: bool = True
) -> AsyncIterator[LiveSections]:
    """Yield the live view of the cluster in the settings. For the other arguments, see :class:`LiveSections`."""
    clock, history = SystemClock(), ConsoleHistory()

    async def explain() -> tuple[str, str]:
        why = await settings.obstacle(passing=True) or ""
        return "certificate" if is_about_tls(why) else "unreachable", why

    async with console_client(settings) as client:
        yield LiveSections(
            client,
            ReplicaMonitor(settings.resolve_endpoints(), settings.credentials(), history, clock, explain),
            history,
            machine=machine,
            namespace=settings.default_namespace(),
            clock=clock,
            rand=SystemRand(),
            forecasts=forecasts,
        )


def console_client(settings: CliSettings) -> GrpcClient:
    """Create a client whose changes are recorded as those of the console."""
    return GrpcClient(settings.resolve_endpoints(), credentials=settings.credentials(), field_manager="qd-console")
