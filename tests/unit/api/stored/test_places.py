"""The etcd keys of stored objects."""

from __future__ import annotations

from controlplane.api.kinds import BUILT_IN
from controlplane.api.stored import storage


def test_no_kind_is_stored_under_the_prefix_of_another() -> None:
    """Otherwise a list of the other kind would read these objects, and a delete by name could treat them as damaged
    values."""
    places = {kind.kind: storage.prefix_of(kind) for kind in BUILT_IN}
    assert [
        (inner, outer) for inner in places for outer in places
        if inner != outer and places[inner].startswith(places[outer])
    ] == []  # fmt: skip


def test_every_kind_is_where_a_kube_apiserver_looks_for_it() -> None:
    """The expected keys are those of a kube-apiserver 1.34. Most of them use the resource's name, regardless of its
    group."""
    elsewhere = {
        kind.kind: kind.prefix for kind in BUILT_IN if storage.prefix_of(kind) != f"/registry/{kind.resource}/".encode()
    }
    assert elsewhere == {
        "APIService": "apiregistration.k8s.io/apiservices",
        "CustomResourceDefinition": "apiextensions.k8s.io/customresourcedefinitions",
        "Endpoints": "services/endpoints",
        "Ingress": "ingress",
        "Node": "minions",
        "ReplicationController": "controllers",
        "Service": "services/specs",
    }
