"""The Scale of a workload has the selector of its pods, by which autoscalers find them."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.api.groups import apps
from controlplane.api.scale import scale_of

OLD = {"key": "tier", "operator": "NotIn", "values": ["old"]}


@pytest.mark.parametrize("name", ["Deployment", "ReplicaSet", "StatefulSet"])
@pytest.mark.parametrize(
    ("selector", "text"),
    [
        ({"matchLabels": {"app": "web"}}, "app=web"),
        ({"matchExpressions": [OLD]}, "tier notin (old)"),
        ({"matchLabels": {"app": "web"}, "matchExpressions": [OLD]}, "app=web,tier notin (old)"),
    ],
)
def test_the_scale_has_the_whole_selector(name: str, selector: dict[str, Any], text: str) -> None:
    kind = next(kind for kind in apps.KINDS if kind.kind == name)
    assert scale_of(kind, {"metadata": {}, "spec": {"selector": selector}})["status"]["selector"] == text
