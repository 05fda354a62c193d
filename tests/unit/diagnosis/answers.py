"""Answers of three replicas."""

from __future__ import annotations

from collections.abc import Mapping

from controlplane.diagnosis.replicas import ReplicaAnswer
from controlplane.pb.quarterdeck.v1.operator_pb2 import MemberStatus, StatusResponse

NAMES = ("r1", "r2", "r3")


def up(
    name: str, *, cluster: int = 1, unreached: Mapping[str, str] | None = None, clock_s: float = 0.0, **more: object
) -> ReplicaAnswer:
    members = [MemberStatus(name=n, id=i, unreached=(unreached or {}).get(n, "")) for i, n in enumerate(NAMES, 1)]
    status = StatusResponse(name=name, cluster_id=cluster, members=members, wall_ms=1, **more)  # type: ignore[arg-type]
    return ReplicaAnswer(name, status, clock_s)


def down(name: str, error: str = "refused", closed: str = "") -> ReplicaAnswer:
    return ReplicaAnswer(name, None, error=error, closed=closed)
