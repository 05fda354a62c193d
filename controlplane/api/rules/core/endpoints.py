"""Defaults and validation of Endpoints."""

from __future__ import annotations

from typing import Any

from controlplane.kube.encoding.values import fill_in, items_at

__all__ = ["fill_endpoints"]


def fill_endpoints(values: dict[str, Any]) -> None:
    for subset in items_at(values, "subsets"):
        for port in items_at(subset, "ports"):
            fill_in(port, {"protocol": "TCP"})
