"""Helpers that ``test_clusters`` shares with other test files."""

from __future__ import annotations

import json
import time
import urllib.error
import urllib.request
from collections.abc import Callable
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


def until(condition: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + 60
    while not (found := condition()):
        assert time.monotonic() < deadline, "not within a minute"
        time.sleep(0.01)
    return found
