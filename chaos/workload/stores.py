"""Recognizes programs that keep data, and the paths at which programs keep none. This module does no I/O."""

from __future__ import annotations

import re
from typing import Final

from controlplane.pb.k8s.core_v1_pb2 import Container

__all__ = ["STORE_PORTS", "is_scratch", "store_of"]

#: The usual ports of programs that keep data and do not speak HTTP there.
STORE_PORTS: Final = {
    1433: "mssql", 1521: "oracle", 1883: "mosquitto", 2181: "zookeeper", 3306: "mysql", 4222: "nats", 5432: "postgres",
    5672: "rabbitmq", 6379: "redis", 7687: "neo4j", 9042: "cassandra", 9092: "kafka", 11211: "memcached",
    27017: "mongo",
}  # fmt: skip
_STORES: Final = (
    *STORE_PORTS.values(), "activemq", "alertmanager", "clickhouse", "cockroach", "consul", "couchdb", "dragonfly",
    "elasticsearch", "etcd", "gitea", "grafana", "influx", "jenkins", "keydb", "loki", "mariadb", "meilisearch",
    "minio", "opensearch", "pgvector", "postgis", "prometheus", "pushgateway", "qdrant", "redpanda", "scylla", "solr",
    "timescale", "valkey", "vault",
)  # fmt: skip
#: The whole name must match, because an exporter or an operator of a database keeps no data.
_STORE: Final = re.compile(rf"({'|'.join(_STORES)})(d|db|ql)?(-server|-stack|-[\d.]+)*")
_SCRATCH: Final = re.compile(
    r"^/(dev|etc|proc|sys|run|var/run|var/lock|memfd:)\b|/\.?(tmp|temp|cache|conf|logs?)(/|$)|\.(log|pid|lock)$"
)


def store_of(container: Container) -> str:
    """Return the name of the well-known store that a container runs, or an empty string. The image, the command or
    the port tells it."""
    image = container.image.partition("@")[0].rpartition("/")[2].partition(":")[0]
    program = next(iter((*container.command, *container.args)), "").rpartition("/")[2]
    by_name = (name for name in (image, program) if _STORE.fullmatch(name))
    ports = (port.containerPort for port in container.ports if port.containerPort in STORE_PORTS)
    return next(by_name, "") or next((f"a server on the port of {STORE_PORTS[port]}" for port in ports), "")


def is_scratch(path: str) -> bool:
    """Report whether a path is one for temporary files, caches, settings or logs."""
    return _SCRATCH.search(path) is not None
