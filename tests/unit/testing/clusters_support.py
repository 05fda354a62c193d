"""Helpers that ``test_clusters`` shares with other test files."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from typing import Any

from controlplane.testing.cluster import Cluster

PODS = "/api/v1/namespaces/default/pods"


def ask(of: Cluster, path: str, body: dict[str, Any] | None = None, method: str = "") -> Any:
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(
        of.url + path, data, {"Content-Type": "application/json"}, method=method or ("GET" if body is None else "POST")
    )
    with urllib.request.urlopen(request, timeout=30) as answer:
        return json.loads(answer.read())
