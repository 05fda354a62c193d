"""Helpers that ``test_adoption`` shares with other test files."""

from __future__ import annotations

from typing import Any

import yaml


def manifest(kind: Any, image: str = "first", **annotations: str) -> str:
    template = {"metadata": {"labels": {"app": "db"}}, "spec": {"containers": [{"name": "main", "image": image}]}}
    spec = {"selector": {"matchLabels": {"app": "db"}}, "template": template}
    metadata = {"name": "db", "annotations": annotations}
    return yaml.safe_dump({"apiVersion": "apps/v1", "kind": kind.__name__, "metadata": metadata, "spec": spec})
