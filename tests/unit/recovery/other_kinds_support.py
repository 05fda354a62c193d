"""Helpers that ``test_other_kinds`` shares with other test files."""

from __future__ import annotations

import json
from typing import Any

from controlplane.pb.etcd.kv_pb2 import KeyValue


def other(place: str, api_version: str, kind: str, **fields: Any) -> KeyValue:
    """An object in the form in which the API stores it."""
    *_, namespace, name = f"/{place}".split("/")
    meta = {"name": name, "namespace": namespace, "uid": "u"}
    value = {"apiVersion": api_version, "kind": kind, "metadata": meta, **fields}
    return KeyValue(key=f"/registry/{place}".encode(), value=json.dumps(value).encode(), mod_revision=7)


SECRET = other("secrets/team/key", "v1", "Secret", data={"a": "eA=="}, type="Opaque")
