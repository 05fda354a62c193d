"""Helpers that ``test_envelope`` shares with other test files."""

from __future__ import annotations

import json
from pathlib import Path

from controlplane.pb.k8s.runtime_pb2 import TypeMeta, Unknown

#: The body that kubectl 1.32 sent for each command, and the JSON that it prints for the object. The last row is of
#: 1.34.
RECORDED = json.loads((Path(__file__).parents[2] / "api/data/kubectl_bodies.json").read_text())


def envelope(api_version: str, kind: str, raw: bytes) -> bytes:
    return b"k8s\0" + Unknown(typeMeta=TypeMeta(apiVersion=api_version, kind=kind), raw=raw).SerializeToString()
