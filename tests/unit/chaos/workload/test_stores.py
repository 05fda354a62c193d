"""Programs and paths that hold data."""

from __future__ import annotations

import pytest

from chaos.workload.stores import is_scratch, store_of
from controlplane.pb.k8s.core_v1_pb2 import Container


@pytest.mark.parametrize(
    ("fields", "is_store"),
    [
        ({"image": "localhost:5000/bitnami/postgresql:16@sha256:ab"}, True),
        ({"image": "host", "command": ["/usr/bin/redis-server"]}, True),
        ({"image": "shop/db", "ports": [{"containerPort": 3306}]}, True),
        ({"image": "prometheus/redis-exporter"}, False),
        ({"image": "mongo-express"}, False),
    ],
)
def test_a_store_is_known_by_its_image_its_command_or_its_port(fields, is_store) -> None:
    assert bool(store_of(Container(**fields))) == is_store


def test_only_the_usual_paths_are_scratch_space() -> None:
    assert all(map(is_scratch, ["/tmp", "/var/cache/nginx", "/var/run", "/dev/shm", "/app/server.log"]))
    assert not any(map(is_scratch, ["/data", "/var/lib/mysql", "/runner", "/srv/blog", "/templates"]))
