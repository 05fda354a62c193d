"""Findings that programs store in the cluster, because no replica can see their causes.

Each topic is one key. Every replica reads these keys and adds the findings to its status. A finding whose ``since_ms``
is in the future is hidden until then, so a program can announce that its next result is overdue before it dies.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final, Protocol

from google.protobuf.message import DecodeError

from controlplane.base.errors import Code
from controlplane.client import ApiError, UnavailableError
from controlplane.client.etcd_client import Acknowledged, Outcome, Unknown
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.pb.etcd.rpc_pb2 import PutRequest, RangeRequest, RangeResponse
from controlplane.pb.quarterdeck.v1 import operator_pb2

__all__ = ["READ_ALL", "publish", "publish_request", "published_in"]

_PREFIX: Final = b"/quarterdeck/findings/"
_TOPICS_MAX: Final = 100
_FINDINGS_MAX: Final = 20
#: Reads all topics. It needs no quorum.
READ_ALL: Final = RangeRequest(key=_PREFIX, range_end=_PREFIX[:-1] + b"0", limit=_TOPICS_MAX, serializable=True)


class KeyWriter(Protocol):
    """The method of an etcd client that :func:`publish` needs."""

    async def put(self, key: bytes, value: bytes) -> Outcome[Any]: ...


def publish_request(topic: str, findings: Iterable[ClusterFinding]) -> PutRequest:
    """Return the write that replaces the findings of a topic."""
    value = operator_pb2.Findings(items=[finding.to_message() for finding in findings])
    return PutRequest(key=_PREFIX + topic.encode(), value=value.SerializeToString())


async def publish(client: KeyWriter, topic: str, findings: Iterable[ClusterFinding]) -> None:
    """Replace the findings of a topic. Raises ApiError."""
    request = publish_request(topic, findings)
    outcome = await client.put(request.key, request.value)
    if isinstance(outcome, Unknown):
        raise UnavailableError(Code.UNAVAILABLE, outcome.reason, unknown_outcome=True)
    if not isinstance(outcome, Acknowledged):
        raise ApiError(outcome.code, outcome.message)


def published_in(answer: RangeResponse, now_ms: int) -> Iterator[ClusterFinding]:
    """Yield the findings in the answer to :data:`READ_ALL` that have begun."""
    for stored in answer.kvs:
        try:
            messages = operator_pb2.Findings.FromString(stored.value).items[:_FINDINGS_MAX]
        except DecodeError:
            key = stored.key[:200].decode(errors="replace")
            yield ClusterFinding("key_damaged", f"the key {key!r} contains no findings", "Delete it with `etcdctl del`")
            continue
        yield from (ClusterFinding.from_message(message) for message in messages if message.since_ms <= now_ms)
