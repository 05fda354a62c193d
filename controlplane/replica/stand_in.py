"""What differs when a replica takes the place of a kube-apiserver that a test has configured."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from controlplane.api.access.settings import AccessSettings
from controlplane.base.processes.process import Check
from controlplane.pb.quarterdeck.v1.api_pb2 import Fence

__all__ = ["StandIn"]


@dataclass(frozen=True, slots=True)
class StandIn:
    """The differences of such a replica. It has no peers, so it can present any certificate.

    Attributes:
        create_first_objects: takes the place of our default accounts, roles and classes. Must be idempotent.
        check_started: a further check of ``/healthz`` and ``/readyz``. Tests begin as soon as it passes.
        manage: runs with the fence of each term, in the place of ``manager.workers``. None: those run.
    """

    access: AccessSettings
    create_first_objects: Callable[[], Awaitable[None]]
    check_started: Check
    manage: Callable[[Fence], Coroutine[Any, Any, None]] | None
