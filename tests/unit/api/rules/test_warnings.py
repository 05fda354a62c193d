"""Warnings for the writer of a pod or template that is accepted."""

from __future__ import annotations

from typing import Any

import pytest

from tests.unit.api.support import Cluster

PORTS = [{"containerPort": 80}, {"containerPort": 80, "name": "web"}, {"containerPort": 80, "protocol": "UDP"}]
CONTAINER = {
    "name": "main",
    "image": "host",
    "ports": PORTS,
    "env": [{"name": "A", "value": "1"}, {"name": "A", "value": "2"}],
    "resources": {"requests": {"memory": "512m", "cpu": "500m"}},
}
OF_CONTAINER = [
    "{}.ports[1]: duplicate port definition with {}.ports[0]",
    '{}.env[1]: hides previous definition of "A", which may be dropped when using apply',
    "{}.resources.requests[memory]: 512m is a fraction of a byte, since m is a thousandth; M and Mi are millions",
]
PODS = {"spec": {"containers": [CONTAINER], "restartPolicy": "Never"}}


@pytest.mark.parametrize(
    ("manifest", "path", "warnings"),
    [
        ({"apiVersion": "v1", "kind": "Pod", **PODS}, "spec.containers[0]", OF_CONTAINER),
        (
            {
                "apiVersion": "batch/v1",
                "kind": "CronJob",
                "spec": {"schedule": "0 0 * * *", "jobTemplate": {"spec": {"template": PODS}}},
            },
            "spec.jobTemplate.spec.template.spec.containers[0]",
            OF_CONTAINER,
        ),
    ],
    ids=["pod", "template"],
)
async def test_a_questionable_object_gets_a_warning(manifest: dict[str, Any], path: str, warnings: list[str]) -> None:
    cluster = await Cluster().start()
    answer = await cluster.apply({**manifest, "metadata": {"name": "x"}})
    assert list(answer.warnings) == [warning.replace("{}", path) for warning in warnings]
