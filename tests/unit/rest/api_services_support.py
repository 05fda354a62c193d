"""Helpers that ``test_api_services`` shares with other test files."""

from __future__ import annotations

from typing import Any

SPEC = {
    "group": "tides.example.com", "version": "v1", "groupPriorityMinimum": 100, "versionPriority": 100,
    "service": {"name": "tides", "namespace": "default"}, "insecureSkipTLSVerify": True,
}  # fmt: skip


def tides(name: str = "v1.tides.example.com", **spec: Any) -> dict[str, Any]:
    return {"metadata": {"name": name}, "spec": {**SPEC, **spec}}
