"""No sequence of frames makes the election of an address raise, or answer with a message that cannot be sent."""

from __future__ import annotations

from controlplane.qd.machine.movable import frames
from controlplane.qd.machine.movable.election import AddressElection, Message, MessageKind
from tests.fuzz.support import CUT

_ME, _OTHER = b"myself", b"sender"


class _Link(frames.AddressLink):
    """Keeps the last frame instead of sending it."""

    def __init__(self) -> None:
        self._name = b"machine"

    def _send_own(self, kind: int, body: bytes, to: bytes) -> None:
        self.sent = b"\0\0\0\0qd\1" + bytes([kind]) + body


def _encoded(message: Message) -> bytes:
    link = _Link()
    link.send(message)
    return link.sent


SEEDS = [
    *(CUT.join([_encoded(Message(kind, _OTHER, 127, 2**32 - 1, _ME, True, 1))] * 4) for kind in MessageKind),
    b"\0\0\0\0qd\1\4\0\1\1" + bytes(8),  # a list with one client
]


def check(data: bytes) -> None:
    elections = [AddressElection(_ME, 71, 0, chance=0, holds=holds) for holds in (False, True)]
    for number, piece in enumerate(data.split(CUT)):
        frame, now_s = frames._decode(piece, _OTHER), number * 0.3
        steps = [step for one in elections for step in one.tick(now_s)]
        if isinstance(frame, frames.NamedMessage):
            assert frame.name.isprintable()
            steps += [step for one in elections for step in one.heard(frame.message, now_s)]
        for step in steps:
            if isinstance(step, Message):
                assert frames._decode(_encoded(step), _ME).message == step
