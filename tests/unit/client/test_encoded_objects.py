"""Caches keep pods and Events encoded, because decoded ones take five times the memory."""

from __future__ import annotations

import sys

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.rand import SeededRand
from controlplane.client.encoded_objects import EncodedObjects
from controlplane.client.informer import Informer
from controlplane.pb.k8s.core_v1_pb2 import Event, Pod
from tests.unit.client.fakes import ScriptedApi


@pytest.mark.parametrize("kind", [Pod, Event])
def test_an_informer_holds_no_decoded_message(kind) -> None:
    informer = Informer(ScriptedApi([]).client(), kind, clock=ManualClock(), rand=SeededRand(1))
    informer.add_index("name", lambda one: [one.metadata.name])
    obj = kind(metadata={"name": "a", "resourceVersion": "1"})
    references = sys.getrefcount(obj)
    informer.advance(1, [obj])
    assert sys.getrefcount(obj) == references
    assert [informer.get("a")] == list(informer.list()) == informer.by_index("name", "a") == [obj]


def test_a_snapshot_and_its_slices_ignore_later_changes() -> None:
    pods = EncodedObjects[str, Pod](Pod)
    pods.update((name, Pod(metadata={"name": name})) for name in "abc")
    snapshot = pods.snapshot()
    del pods["b"]
    pods["c"] = Pod()
    assert [one.metadata.name for one in (snapshot[0], *snapshot[1:])] == ["a", "b", "c"]


def test_fields_of_a_newer_release_are_kept() -> None:
    pods, unknown_field = EncodedObjects[str, Pod](Pod), b"\xf8\x07\x01"
    pods["a"] = Pod.FromString(unknown_field)
    assert pods["a"].SerializeToString() == unknown_field
