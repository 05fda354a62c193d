"""The agent does not wait for ever for the helper of a starting container."""

import socket
from contextlib import closing

from node.runtime.helper_link import HelperLink


async def test_a_silent_helper_fails_the_start():
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs, closing(HelperLink(ours.detach())) as link:
        assert [message async for message in link.messages(0)] == []
        assert "has not answered" in link.error
        assert link.has_timed_out
