"""Hello messages of members, for tests of peer links."""

from __future__ import annotations

from controlplane.base.processes.process import version
from controlplane.pb.quarterdeck.internal.v1.raft_pb2 import Frame, Hello
from controlplane.transport.peer_connection import PROTOCOL_VERSION

__all__ = ["hello"]


def hello(**changes: object) -> Frame:
    """The hello of r2 (member 2) in cluster 9 to member 1, with the given changes."""
    fields = {
        "protocol_version": PROTOCOL_VERSION,
        "cluster_id": 9,
        "member_id": 2,
        "to_member_id": 1,
        "member_name": "r2",
        "build": version(),
        **changes,
    }
    return Frame(hello=Hello(**fields))  # type: ignore[arg-type]
