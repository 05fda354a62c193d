"""Helpers that ``test_etcd_differential`` shares with other test files."""

from __future__ import annotations

from typing import Any


def comparable(message: Any) -> Any:
    """The message without values that may differ between two clusters."""
    for field, value in message.ListFields():
        if field.name == "header":
            value.cluster_id = value.member_id = value.raft_term = 0
        elif field.type == field.TYPE_MESSAGE:
            for item in value if field.is_repeated else [value]:
                comparable(item)
    return message
