"""The messages between a chaos run and a proxy. Each connection carries an order and its answer, as lines of JSON."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

__all__ = ["LEASE_S", "LINE_BYTES_MAX", "RELAY_HEADLESS", "CallTally", "CallerPod", "FaultOrder"]

#: An order ends if it is not repeated for this time.
LEASE_S: Final = 5.0
LINE_BYTES_MAX: Final = 4 * 1024 * 1024
#: If a file of this name is beside its socket, an agent relays headless Services.
RELAY_HEADLESS: Final = "relay-headless"


class CallerPod(NamedTuple):
    """A pod. ``records`` is the folder of its containers' records, if it shares the host's network. ``helper_pid`` is
    its network helper, if that connects from the host's address."""

    uid: str
    workload: str
    ip: str
    records: str
    helper_pid: int = 0


@dataclass(frozen=True, slots=True)
class FaultOrder:
    """Begins, renews or ends a fault.

    Attributes:
        effect: ``delay``, ``silence``, ``refusal``, ``dns``, ``watch``, which only counts, or ``end``.
        service: ``NAMESPACE/NAME``. Empty: all Services.
        pods: the callers. None: all clients, also those that are no pods.
    """

    id: str
    effect: str
    service: str = ""
    delay_s: float = 0.0
    pods: Sequence[CallerPod] | None = None


@dataclass(slots=True)
class CallTally:
    """What one workload has done with one Service since an order began.

    Attributes:
        opened: new connections, or DNS lookups.
        kept: connections that were open already.
        sent: the TCP segments with data that the caller sent on open connections.
        waiting_s: during a silence, the longest time for which an open connection has waited.
        gave_up_s: the longest wait after which the caller closed a connection.
    """

    opened: int = 0
    kept: int = 0
    sent: int = 0
    waiting_s: float = 0.0
    gave_up_s: float = 0.0
