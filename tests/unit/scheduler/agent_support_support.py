"""Helpers that ``test_agent_support`` shares with other test files."""

from __future__ import annotations

from tests.unit.scheduler.objects import node


def with_runtime(name, runtime="process://1", version="v0.5.0+0123456789"):
    made = node(name)
    made.status.nodeInfo.containerRuntimeVersion, made.status.nodeInfo.kubeletVersion = runtime, version
    return made
