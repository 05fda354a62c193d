"""The hashes by which clients cache OpenAPI documents."""

from __future__ import annotations

import json
from typing import Any

import pytest

from controlplane.api.extensions.custom_resources import kinds_of
from controlplane.api.kinds import ServedKinds
from controlplane.kube.encoding import schema
from controlplane.kube.encoding.unstructured import set_fields
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from controlplane.rest.openapi import digest
from tests.unit.api.extensions.custom_resources_support import definition, version


def serving(**changed: Any) -> ServedKinds:
    made = Unstructured()
    set_fields(made, definition(versions=[version(**changed)]))
    kinds = ServedKinds()
    kinds.set_custom(kinds_of(made))
    return kinds


def test_no_schema_is_written_for_a_hash(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every ``kubectl apply`` requests the hashes. Regression: with fifty large definitions, each request blocked the
    event loop for 80 ms."""
    kinds, written = serving(), 0

    def counted(*values: Any, **how: Any) -> str:
        nonlocal written
        text = dumps(*values, **how)
        written += len(text)
        return text

    dumps = json.dumps
    monkeypatch.setattr(schema.json, "dumps", counted)
    assert digest("sea.example.com/v1", kinds)
    assert 0 < written < 100


def test_the_hash_changes_with_the_schema() -> None:
    other = {"openAPIV3Schema": {"type": "object", "description": "another"}}
    assert digest("sea.example.com/v1", serving()) == digest("sea.example.com/v1", serving())
    assert digest("sea.example.com/v1", serving()) != digest("sea.example.com/v1", serving(schema=other))
