"""Strategic merge patches: directives, lists that merge by key, order."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controlplane.api.patches.patch import without_nulls
from controlplane.api.patches.strategic import strategic_merge
from controlplane.kube.encoding.schema import published
from controlplane.kube.errors import ApiError

PODS = published("v1", "Pod").field("spec")  # type: ignore[union-attr]
META = published("v1", "Pod").field("metadata")  # type: ignore[union-attr]
LIVE = {"containers": [{"name": "a", "image": "1"}, {"name": "b", "image": "1"}], "x": {"k": 1, "l": 2}}


@pytest.mark.parametrize(
    ("patch", "after"),
    [
        ({"x": {"k": None}}, {**LIVE, "x": {"l": 2}}),
        ({"x": {"$patch": "replace", "m": 3}}, {**LIVE, "x": {"m": 3}}),
        ({"x": {"$patch": "delete"}}, {**LIVE, "x": {}}),
        ({"x": {"$retainKeys": ["l", "m"], "m": 3}}, {**LIVE, "x": {"l": 2, "m": 3}}),
        ({"containers": [{"name": "a", "$patch": "delete"}]}, {**LIVE, "containers": [LIVE["containers"][1]]}),  # type: ignore[index]
        ({"containers": [{"$patch": "replace"}, {"name": "c"}]}, {**LIVE, "containers": [{"name": "c"}]}),
        (
            {"containers": [{"name": "c"}], "$setElementOrder/containers": [{"name": n} for n in "cba"]},
            {**LIVE, "containers": [{"name": "c"}, {"name": "b", "image": "1"}, {"name": "a", "image": "1"}]},
        ),
    ],
)
def test_a_patch_does_what_its_directives_say(patch: dict[str, object], after: dict[str, object]) -> None:
    before = repr(LIVE)
    assert strategic_merge(LIVE, patch, PODS) == after
    assert repr(LIVE) == before


def test_finalizers_are_a_set() -> None:
    live = {"finalizers": ["a", "b"]}
    assert strategic_merge(live, {"finalizers": ["b", "c"]}, META) == {"finalizers": ["a", "b", "c"]}
    assert strategic_merge(live, {"$deleteFromPrimitiveList/finalizers": ["a"]}, META) == {"finalizers": ["b"]}


@pytest.mark.parametrize(
    "patch",
    [
        [],
        {"x": {"$patch": "burn"}},
        {"x": {"$retainKeys": ["k"], "m": 3}},
        {"containers": [{"image": "2"}]},
        {"$setElementOrder/containers": 1},
        {"containers": [{"name": "b"}, {"name": "a"}], "$setElementOrder/containers": [{"name": "a"}, {"name": "b"}]},
    ],
)
def test_an_invalid_strategic_patch_is_refused(patch: object) -> None:
    with pytest.raises(ApiError):
        strategic_merge(LIVE, patch, PODS)


def test_lists_and_objects_merge_as_the_schema_of_each_kind_says() -> None:
    account = published("v1", "ServiceAccount")
    live, patch = {"secrets": [{"name": "a"}]}, {"secrets": [{"name": "b"}]}
    assert strategic_merge(live, patch, account) == {"secrets": [{"name": "b"}, {"name": "a"}]}
    assert strategic_merge(live, patch, None) == patch
    budget = published("policy/v1", "PodDisruptionBudget")
    live, patch = ({"spec": {"selector": {"matchLabels": {name: "x"}}}} for name in "ab")
    assert strategic_merge(live, patch, budget) == patch


def test_one_of_two_taints_can_be_removed() -> None:
    """``kubectl taint node n a-`` sends the list of the remaining taints."""
    live = {"spec": {"taints": [{"key": "a", "effect": "NoSchedule"}, {"key": "b", "effect": "NoSchedule"}]}}
    patch = {"spec": {"taints": [{"key": "b", "effect": "NoSchedule"}]}}
    assert strategic_merge(live, patch, published("v1", "Node")) == patch


TCP, UDP = {"port": 53, "protocol": "TCP", "name": "tcp"}, {"port": 53, "protocol": "UDP", "name": "udp"}


@pytest.mark.parametrize(
    ("live", "patch", "after"),
    [
        ([UDP], [{"port": 53, "targetPort": 5353}], [{**UDP, "targetPort": 5353}]),
        ([TCP], [{"port": 53, "protocol": "UDP"}], [{**TCP, "protocol": "UDP"}]),
        (
            [TCP, UDP],
            [{"port": 53, "protocol": "UDP", "targetPort": 1}],
            [{**TCP, "protocol": "UDP", "targetPort": 1}, UDP],
        ),
        ([TCP, UDP], [{"port": 53, "$patch": "delete"}], []),
        ([UDP], [{"port": 80}], [{"port": 80}, UDP]),
    ],
)
def test_ports_of_a_service_merge_by_their_number(live: Any, patch: Any, after: Any) -> None:
    """kubectl sends only the changed fields and the port number. Regression: a UDP port got a second port beside it, on
    TCP."""
    merged = strategic_merge({"spec": {"ports": live}}, {"spec": {"ports": patch}}, published("v1", "Service"))
    assert merged["spec"]["ports"] == after


@pytest.mark.parametrize(
    ("live", "patch", "order", "after"),
    [
        ("ab", "c", None, "cab"),
        ("abc", "ca", None, "bca"),
        ("hu", "u", "u", "hu"),  # a variable that another client has put first stays first
        ("asb", "", "ba", "sba"),
        ("as", "n", "an", "ans"),
        ("as", "An", "n", "sn"),
    ],
)
def test_merged_lists_have_kubernetes_order(live: str, patch: str, order: str | None, after: str) -> None:
    """Each letter is an item. A capital letter deletes its item."""
    items = [{"name": name.lower()} | ({"$patch": "delete"} if name.isupper() else {}) for name in patch]
    sent = {"containers": items} | ({"$setElementOrder/containers": [{"name": n} for n in order]} if order else {})
    merged = strategic_merge({"containers": [{"name": name} for name in live]}, sent, PODS)
    assert "".join(item["name"] for item in merged["containers"]) == after


CONTAINERS = st.lists(
    st.fixed_dictionaries(
        {"name": st.sampled_from("abcd")}, optional={"image": st.sampled_from("12"), "tty": st.none()}
    ),
    unique_by=lambda one: one["name"],
)


@given(CONTAINERS, CONTAINERS)
def test_a_patch_that_is_sent_twice_changes_nothing_more(live: list[Any], patch: list[Any]) -> None:
    order = [{"name": one["name"]} for one in patch]
    sent = {"containers": patch, "$setElementOrder/containers": order}
    once = strategic_merge({"containers": live}, sent, PODS)
    assert without_nulls(strategic_merge(once, sent, PODS)) == without_nulls(once)
    assert [name for one in once["containers"] if (name := {"name": one["name"]}) in order] == order
    assert {one["name"] for one in once["containers"]} == {one["name"] for one in (*live, *patch)}
