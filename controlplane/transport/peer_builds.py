"""Keeps replicas of releases that are too old out of Raft (``base.releases``).

Invariant: no message of Raft and no call passes a link, in either direction, until the peer's process is known to be
recent enough. Raft sends dropped messages again.

A replica states its build in the handshake. Releases up to 0.9.0 do not, and since 0.3.0 their handshakes are the same.
So such a peer is asked whether it could restore a snapshot with a damaged sample. This changes nothing, and needs no
quorum. Only 0.9.0 reads the sample, and objects.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from google.protobuf.message import DecodeError

from controlplane.base.clock import Clock, wait_event
from controlplane.base.errors import Code
from controlplane.base.releases import RELEASES, refusal, why_too_old
from controlplane.pb.quarterdeck.internal.v1.raft_pb2 import CallRequest, Frame, Hello, HelloAck
from controlplane.pb.quarterdeck.internal.v1.restore_pb2 import RestoreQuery, RestoreReadiness
from controlplane.transport.peer_connection import FrameError, PeerConnection

__all__ = ["PeerBuilds"]

#: The ids of other calls follow a random number, so they are never 0.
_QUESTION: Final = CallRequest(id=0, channel="restore", payload=RestoreQuery(samples=[b"\xff"]).SerializeToString())
_LAST_WITHOUT_BUILD: Final = next(one for one in RELEASES if one.number == "0.9.0")
#: The answer is lost until the peer's own link to this replica is up, so the question is repeated.
_ASK_AGAIN_S: Final = 0.05
_QUESTIONS_MAX: Final = 20


class PeerBuilds:
    """What one replica knows about the builds of its peers. ``name`` returns the name of a peer."""

    def __init__(self, clock: Clock, name: Callable[[int], str]) -> None:
        self._clock = clock
        self._name = name
        #: Peer id -> the epoch of the process that has answered, and why it is too old, or an empty string.
        self._answers: dict[int, tuple[bytes, str]] = {}
        self._answered = asyncio.Event()
        #: The peers whose incoming frames must go to :meth:`hear`, and nowhere else.
        self.unchecked: set[int] = set()

    def why_too_old(self, greeting: Hello | HelloAck) -> str | None:
        """Return why the sender is too old, an empty string if it is not, or None if it must be asked."""
        if greeting.build:
            return why_too_old(f"replica {self._name(greeting.member_id)}", greeting.build)
        epoch, why = self._answers.get(greeting.member_id, (None, ""))
        return why if epoch == greeting.epoch else None

    def note_accepted(self, hello: Hello) -> None:
        """Note that a peer has opened a new connection."""
        if self.why_too_old(hello) is None:
            self.unchecked.add(hello.member_id)
        else:
            self.unchecked.discard(hello.member_id)

    async def check(self, connection: PeerConnection, ack: HelloAck) -> None:
        """Return if this replica may use a connection that it has opened. Otherwise raise FrameError."""
        for _ in range(_QUESTIONS_MAX):
            if (why := self.why_too_old(ack)) == "":
                return
            if why is not None:
                raise FrameError(why)
            self._answered.clear()
            connection.send(Frame(call_request=_QUESTION))
            await wait_event(self._answered, self._clock, _ASK_AGAIN_S)
        raise FrameError("it has not told its release yet: it is starting, or cannot connect to this replica")

    def hear(self, connection: PeerConnection, frame: Frame) -> None:
        """Take the answer of an unchecked peer, and drop its other frames."""
        response = frame.call_response
        if not frame.HasField("call_response") or response.id != _QUESTION.id:
            return
        if response.code not in (Code.OK, Code.UNIMPLEMENTED):  # the peer is still loading its state
            return
        try:
            objects = bool(RestoreReadiness.FromString(response.payload).obstacle)
        except DecodeError as error:
            raise FrameError(f"the answer about a restore is not valid: {error}") from error
        who = f"replica {self._name(connection.peer_id)}"
        why = why_too_old(who, _LAST_WITHOUT_BUILD.code_id) if objects else refusal(who, "0.8.0 or earlier")
        self._answers[connection.peer_id] = (connection.epoch, why)
        self._answered.set()
        if why:
            connection.close()  # the peer connects again, and then gets the reason for its own log
        else:
            self.unchecked.discard(connection.peer_id)
