"""Warnings for the writer of an object that is accepted."""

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


def service(**spec: Any) -> dict[str, Any]:
    return {"apiVersion": "v1", "kind": "Service", "spec": {"ports": [{"port": 80}], **spec}}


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
        (
            service(type="LoadBalancer", loadBalancerSourceRanges=["203.0.113.7/24", "203.0.113.0/24"]),
            "spec.loadBalancerSourceRanges[0]",
            [
                (
                    '{}: CIDR value "203.0.113.7/24" is ambiguous in this context (should be "203.0.113.0/24" or '
                    '"203.0.113.7/32"?)'
                )
            ],
        ),
        (
            service(externalIPs=["203.0.113.7"]),
            "spec.externalIPs",
            ["{} is deprecated and may no longer be implemented in some clusters"],
        ),
        (
            service(trafficDistribution="PreferClose"),
            "spec.trafficDistribution",
            ['{}: "PreferClose" is deprecated; use "PreferSameZone"'],
        ),
        (
            service(ports=[{"port": 80, "protocol": "SCTP"}]),
            "spec.ports[0]",
            ["{}.protocol: SCTP is served by agents with --proxy-mode nftables only"],
        ),
    ],
    ids=["pod", "template", "source range", "external address", "distribution", "sctp"],
)
async def test_the_writer_is_warned(manifest: dict[str, Any], path: str, warnings: list[str]) -> None:
    cluster = await Cluster().start()
    answer = await cluster.apply({**manifest, "metadata": {"name": "x"}})
    assert list(answer.warnings) == [warning.replace("{}", path) for warning in warnings]
