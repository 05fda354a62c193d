"""A patch of some fields converts only these fields to JSON, and gives the same object as if it converted all."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from controlplane.api.codec import from_dict, load_manifests
from controlplane.api.options import Patch, PatchType
from controlplane.api.patches import patching
from controlplane.api.registry import kind_of_resource
from controlplane.api.request_warnings import RequestWarnings
from controlplane.kube.encoding.presence import same

PODS = kind_of_resource("pods")
(MANIFEST,) = load_manifests((Path(__file__).parents[1] / "data/full-pod.yaml").read_text())
READY = {"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-31T08:00:00Z"}


def patched(patch):
    old = from_dict({**MANIFEST, "status": {"phase": "Pending", "conditions": [{**READY, "type": "PodScheduled"}]}})
    old.spec.enableServiceLinks = False
    request = Patch("", "", PatchType.STRATEGIC, json.dumps(patch).encode())
    return patching.patched(PODS, old, request, RequestWarnings())


@pytest.mark.parametrize(
    "patch",
    [
        {},
        {"status": None},
        {"status": {"phase": "Running", "conditions": [READY]}},
        {"metadata": {"labels": {"new": "label"}}},
        {"spec": {"containers": [{"name": "added", "image": "added"}]}},
    ],
)
def test_a_strategic_patch_keeps_the_fields_that_it_does_not_name(patch):
    assert same(patched(patch), patched({**patch, "$retainKeys": [*MANIFEST, "status"]}))


def test_a_directive_at_the_top_also_concerns_fields_that_the_patch_does_not_name():
    pod = patched({"$retainKeys": ["apiVersion", "kind", "metadata", "spec"]})
    assert (pod.HasField("spec"), pod.HasField("status")) == (True, False)


def test_a_patch_of_the_status_does_not_read_the_spec(monkeypatch):
    read, convert = [], patching.read_inner

    def noted(kind, values, *more, **options):
        read.extend(values)
        return convert(kind, values, *more, **options)

    monkeypatch.setattr(patching, "read_inner", noted)
    assert patched({"status": {"phase": "Running"}}).status.phase == "Running"
    assert read == ["apiVersion", "kind", "metadata", "status"]
