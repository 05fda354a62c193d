"""Translates between etcd's revisions and those that clients see, which are higher by an offset.

A client's revision must never go back, and never return with another meaning. But an etcd to which a cluster has moved
counts from 1, and a restored etcd repeats revisions. So both events raise the offset above all earlier revisions.
"""

from __future__ import annotations

from typing import Any

from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.store import errors


def lowered(request: Any, offset: int) -> Any:
    """Return a copy of a request with etcd's revisions. Raises OUT_OF_RANGE if it reads from before the offset."""
    copy = type(request)()
    copy.CopyFrom(request)
    _lower(copy, offset)
    return copy


def _lower(request: Any, offset: int) -> None:
    match request:
        case e.TxnRequest():
            for compare in request.compare:
                if (name := compare.WhichOneof("target_union")) in ("mod_revision", "create_revision"):
                    _lower_bound(compare, name, offset)
            for op in (*request.success, *request.failure):
                _lower(getattr(op, op.WhichOneof("request") or "request_put"), offset)
        case e.RangeRequest():
            request.revision = _retained(request.revision, offset)
            for bound in ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"):
                _lower_bound(request, bound, offset)
        case e.CompactionRequest():
            request.revision = _retained(request.revision, offset)
        case e.WatchRequest() if request.HasField("create_request"):
            request.create_request.start_revision = _retained(request.create_request.start_revision, offset)


def _lower_bound(message: Any, name: str, offset: int) -> None:
    """A revision from before the offset becomes 1: above that of a missing key, and below that of every key."""
    if (revision := getattr(message, name)) > 0:
        setattr(message, name, max(1, revision - offset))


def _retained(revision: int, offset: int) -> int:
    if 0 < revision <= offset:
        raise errors.compacted()
    return revision - offset if revision > 0 else revision


def add_offset(response: Any, offset: int) -> None:
    """Change the revisions in a response of etcd to those that clients see."""
    if response.header.revision:
        response.header.revision += offset
    match response:
        case e.WatchResponse():
            if response.compact_revision:
                response.compact_revision += offset
            for event in response.events:
                _add_to_keys(offset, event.kv, event.prev_kv)
        case e.TxnResponse():
            for op in response.responses:
                add_offset(getattr(op, op.WhichOneof("response") or "response_put"), offset)
        case e.RangeResponse():
            _add_to_keys(offset, *response.kvs)
        case e.PutResponse():
            _add_to_keys(offset, response.prev_kv)
        case e.DeleteRangeResponse():
            _add_to_keys(offset, *response.prev_kvs)


def _add_to_keys(offset: int, *kvs: KeyValue) -> None:
    for kv in kvs:
        if kv.mod_revision:
            kv.mod_revision += offset
        if kv.create_revision:
            kv.create_revision += offset
