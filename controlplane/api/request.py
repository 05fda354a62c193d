"""The context of a request to the resource API: its caller, its deadline and the time of each step.

Each request has one :class:`Request` object from its arrival to its answer. The code that handles the request reports
the beginning of each step to this object. If a client's request takes longer than :data:`SLOW_REQUEST_S`, the log gets
one line with the duration of each step::

    event=slow_request id=8c1e... caller='user alice' operation='delete pods default/web' code=200 took_s=1.204
    steps='authentication=0.001 body=0.000 webhooks=1.190 commit=0.011 answer=0.002'
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final, NamedTuple

from controlplane.api.flow.queues import Ticket
from controlplane.api.request_warnings import RequestWarnings
from controlplane.base.clock import Clock
from controlplane.base.limits import REQUEST_S_MAX, SLOW_REQUEST_S
from controlplane.base.rand import Rand, new_uuid
from controlplane.base.security.identity import Identity
from controlplane.kube.users import AUTHENTICATED, Attributes, UserInfo

__all__ = ["ANY_VERSION", "CONTROL_PLANE", "AuthenticatedCaller", "Request", "new_request_id"]

#: The resource version of an unconditional request, like an empty one.
ANY_VERSION: Final = "0"

#: Subresources whose requests last as long as the client wants. These requests never count as slow.
_LONG_RUNNING: Final = frozenset({"log", "exec", "attach", "portforward", "proxy"})

_log = logging.getLogger("quarterdeck.requests")


class AuthenticatedCaller(NamedTuple):
    """The authenticated user of a request.

    ``limited`` is true if roles limit the user's permissions. ``record`` is the user's name for logs. If it is empty,
    logs show the client's address.
    """

    user: UserInfo
    limited: bool
    record: str

    def __str__(self) -> str:
        return self.record


#: The control plane itself: controllers, the scheduler and the sessions of nodes.
CONTROL_PLANE: Final = AuthenticatedCaller(
    UserInfo("system:kube-controller-manager", (AUTHENTICATED,)), limited=False, record=""
)
#: The caller of a request that is not authenticated yet.
_NOBODY: Final = AuthenticatedCaller(UserInfo(""), limited=True, record="")


def new_request_id(rand: Rand) -> str:
    """Return a random ID in the format of Kubernetes' audit IDs."""
    return new_uuid(rand)


class Request:
    """A request of a client, or a call of the control plane itself.

    Attributes:
        operation: the verb, and the object or URL of the request. The verb is empty until it is known.
        id: the ``auditID`` in the audit log and the ``Audit-Id`` header of the answer. Empty for calls of the control
            plane.
        address: the client's address for logs. Empty for calls of the control plane.
        identity: the identity in the client's certificate; None: the client has no certificate.
        headers: the client's headers, with names in lower case. They can also identify the caller.
        caller: the authenticated user.
        is_reviewed: whether admission webhooks and policies review the writes of this request.
        warnings: warnings for the client.
        ticket: the seats and the memory that flow control has given to the request. None for calls of the control
            plane.
        steps: the duration of each step in seconds. If a step is repeated, its durations are added.
    """

    __slots__ = (
        "_began_s",
        "_clock",
        "_deadline_s",
        "_step",
        "_step_began_s",
        "address",
        "caller",
        "headers",
        "id",
        "identity",
        "is_reviewed",
        "operation",
        "steps",
        "ticket",
        "warnings",
    )

    def __init__(
        self,
        clock: Clock,
        operation: Attributes,
        *,
        id: str = "",
        address: str = "",
        identity: Identity | None = None,
        headers: Sequence[tuple[str, str]] = (),
        timeout_s: float = REQUEST_S_MAX,
        caller: AuthenticatedCaller = _NOBODY,
    ) -> None:
        self.operation = operation
        self.id = id
        self.address = address
        self.identity = identity
        self.headers = headers
        self.caller = caller
        self.is_reviewed = True
        self.warnings = RequestWarnings(is_read=False)
        self.ticket: Ticket | None = None
        self.steps: dict[str, float] = {}
        self._clock = clock
        self._step = "authentication"
        self._began_s = self._step_began_s = clock.monotonic()
        self._deadline_s = self._began_s + min(timeout_s, REQUEST_S_MAX)

    @property
    def caller_name(self) -> str:
        """The name of the caller for logs. Empty for calls of the control plane."""
        return self.caller.record or self.address

    @property
    def description(self) -> str:
        """The operation as text, such as ``patch pods/status default/web``."""
        return _described(self.operation)

    @property
    def remaining_s(self) -> float:
        """The seconds until the deadline. Negative after the deadline.

        The client sets the deadline, but it is at most ``REQUEST_S_MAX`` after the arrival of the request. After
        :meth:`restart_deadline`, it is ``REQUEST_S_MAX`` after that call.
        """
        return self._deadline_s - self._clock.monotonic()

    @property
    def served_s(self) -> float:
        """The duration of the finished steps, without the waits for flow control and for the client's body."""
        return self._step_began_s - self._began_s - self.steps.get("queue", 0.0) - self.steps.get("body", 0.0)

    def restart_deadline(self) -> None:
        """Set the deadline to ``REQUEST_S_MAX`` from now.

        Some requests have a time limit for each part, but none for the whole request. They call this method before each
        part: before each object when they delete a collection, and before each connection that they forward.
        """
        self._deadline_s = self._clock.monotonic() + REQUEST_S_MAX

    def begin_step(self, name: str) -> None:
        """End the current step and begin the next one. Therefore the durations of all steps add up to the duration of
        the request, even if the request fails."""
        now_s = self._clock.monotonic()
        self.steps[self._step] = self.steps.get(self._step, 0.0) + now_s - self._step_began_s
        self._step, self._step_began_s = name, now_s

    def free_seats(self) -> None:
        """Give up the seats of the request, because it only waits from now on."""
        if self.ticket is not None:
            self.ticket.free_seats()

    def answers_with(self, size_bytes: int) -> None:
        """Tell flow control the stored size of the objects that a list or a new watch sends."""
        if self.ticket is not None:
            self.ticket.answers_with(size_bytes)

    def keep_list_until_sent(self, context: object) -> None:
        """Let the answer to a gRPC call for a list count in flow control beyond the end of the request."""
        if self.ticket is not None and self.ticket.request_class.answer_bytes:
            self.ticket.close_when_sent(context)
            self.ticket = None

    def leave_flow_control(self) -> None:
        """Give up the seats and the memory of the request. Streams do so when they are open."""
        if self.ticket is not None:
            self.ticket.close()

    def end(self, code: int | None) -> None:
        """End the request, and log it if it was slow, unless it only waited for flow control.

        ``code`` is the HTTP status of the answer. It is 499 if the client has disconnected, and None if it is unknown.
        """
        self.leave_flow_control()
        self.begin_step("")
        took_s = self._step_began_s - self._began_s
        asked = self.operation
        if (
            took_s - self.steps.get("queue", 0.0) <= SLOW_REQUEST_S
            or asked.verb == "watch"
            or asked.subresource in _LONG_RUNNING
        ):
            return
        _log.warning(
            "event=slow_request id=%s caller=%r operation=%r code=%s took_s=%.3f steps='%s'",
            self.id,
            self.caller_name,
            self.description,
            code or "unknown",
            took_s,
            " ".join(f"{name}={seconds:.3f}" for name, seconds in self.steps.items()),
        )


def _described(asked: Attributes) -> str:
    """Return the text for an operation, such as ``get pods/status default/web``."""
    if asked.url:
        return f"{asked.verb} {asked.url}"
    resource = f"{asked.resource}.{asked.group}" if asked.group else asked.resource
    subresource = f"/{asked.subresource}" if asked.subresource else ""
    return f"{asked.verb} {resource}{subresource} {'/'.join(filter(None, (asked.namespace, asked.name)))}".rstrip()
