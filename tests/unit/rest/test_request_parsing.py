"""Parsing of URL paths and queries."""

from __future__ import annotations

import pytest
from aiohttp.test_utils import make_mocked_request

from controlplane.api.kinds import ServedKinds
from controlplane.rest.request_parsing import flag, request_attributes, target_of

KINDS = ServedKinds()


@pytest.mark.parametrize(
    ("query", "wanted"),
    [("follow=true", True), ("follow=1", True), ("follow=True", True), ("follow=false", False), ("", False)],
)
def test_a_flag_is_taken_as_clients_in_go_and_in_python_write_it(query: str, wanted: bool) -> None:
    assert flag(make_mocked_request("GET", f"/x?{query}"), "follow") is wanted


def test_the_python_client_gets_a_watch_and_not_a_list() -> None:
    target = target_of(KINDS, "v1", ["pods"])
    assert request_attributes(make_mocked_request("GET", "/api/v1/pods?watch=True"), target).verb == "watch"


@pytest.mark.parametrize(
    ("path", "wanted"),
    [
        ("namespaces", ("namespaces", "", "", "")),
        ("namespaces/n/status", ("namespaces", "", "n", "status")),
        ("namespaces/n/pods", ("pods", "n", "", "")),
        ("namespaces/n/pods/p/log", ("pods", "n", "p", "log")),
        ("pods", ("pods", "", "", "")),
    ],
)
def test_a_path_names_a_kind_a_namespace_an_object_and_a_subresource(path: str, wanted: tuple[str, ...]) -> None:
    target = target_of(KINDS, "v1", path.split("/"))
    assert (target.kind.resource, target.namespace, target.name, target.subresource) == wanted


@pytest.mark.parametrize("path", ["ships", "namespaces/n/nodes", "pods/p", "namespaces/n/pods/p/log/x"])
def test_a_path_that_names_nothing_served_is_none(path: str) -> None:
    assert target_of(KINDS, "v1", path.split("/")) is None
