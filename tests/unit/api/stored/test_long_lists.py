"""Changes of long lists take linear and not quadratic time, so that the replica keeps serving other requests."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.api.patches.patch import three_way_merge
from controlplane.api.patches.strategic import strategic_merge
from controlplane.kube.encoding.schema import published
from tests.unit.api.support import Cluster, config_map, pod, within

MAP = published("v1", "ConfigMap")


def finalizers(begin: int, end: int) -> list[str]:
    return [f"example.com/{number}" for number in range(begin, end)]


async def test_an_update_of_many_finalizers_is_fast() -> None:
    """Regression: one object with thirty thousand finalizers blocked a replica for minutes, and then the next replica
    that got the request."""
    cluster = await Cluster().start()
    made = config_map("long")
    made.metadata.finalizers.extend(finalizers(0, 5_000))
    made = await cluster.create(made)
    made.metadata.finalizers[:] = finalizers(5_000, 10_000)
    with within(0.7):
        await cluster.update(made)


@pytest.mark.parametrize("field", ["tolerations", "schedulingGates"])
async def test_an_update_of_a_pod_with_many_items_is_fast(field: str) -> None:
    cluster = await Cluster().start()
    made = pod("long")
    for number in range(3_000):
        if field == "tolerations":
            made.spec.tolerations.add(key=f"k{number}", operator="Exists")
        else:
            made.spec.schedulingGates.add(name=f"example.com/{number}")
    made = await cluster.create(made)
    made.metadata.labels["a"] = "b"
    with within(0.7):
        await cluster.update(made)


@pytest.mark.parametrize("directive", ["finalizers", "$deleteFromPrimitiveList/finalizers"])
def test_a_strategic_merge_of_many_strings_is_fast(directive: str) -> None:
    live = {"metadata": {"finalizers": finalizers(0, 12_000)}}
    with within(1):
        merged = strategic_merge(live, {"metadata": {directive: finalizers(11_999, 24_000)}}, MAP)
    assert len(merged["metadata"]["finalizers"]) == (24_000 if directive == "finalizers" else 11_999)


def test_a_strategic_merge_that_retains_many_keys_is_fast() -> None:
    names = [f"k{number}" for number in range(12_000)]
    with within(0.5):
        merged = strategic_merge({"data": dict.fromkeys(names, "v")}, {"data": {"$retainKeys": names[::-1]}}, MAP)
    assert len(merged["data"]) == 12_000


def test_an_apply_of_many_strings_is_fast() -> None:
    def having(*texts: Any) -> dict[str, Any]:
        return {"metadata": {"finalizers": list(texts)}}

    mine, others = finalizers(0, 12_000), finalizers(12_000, 24_000)
    with within(1.5):
        merged = three_way_merge(having(*mine), having(*mine[1:]), having(*mine, *others), MAP)
    assert merged == having(*mine[1:], *others)


def test_items_that_are_not_strings_are_compared_too() -> None:
    live = {"metadata": {"finalizers": ["a", {"b": 1}, [2]]}}
    merged = strategic_merge(live, {"metadata": {"finalizers": [{"b": 1}, {"b": 2}]}}, MAP)
    assert merged["metadata"]["finalizers"] == ["a", {"b": 1}, {"b": 2}, [2]]
