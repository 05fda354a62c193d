"""Asks the cluster that a command names for its status."""

from __future__ import annotations

__all__ = []
