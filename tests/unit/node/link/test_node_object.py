"""The Node object of an agent."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from node.config import AgentConfig
from node.link.node_object import node_object


@pytest.mark.parametrize(
    ("machine", "name"), [("x86_64", "amd64"), ("aarch64", "arm64"), ("armv7l", "arm"), ("i686", "386")]
)
def test_the_architecture_has_its_name_in_kubernetes(tmp_path: Path, monkeypatch, machine: str, name: str) -> None:
    system = os.uname_result((*os.uname()[:4], machine))
    monkeypatch.setattr(os, "uname", lambda: system)
    monkeypatch.setattr("platform._uname_cache", None)
    config = AgentConfig("n", ("127.0.0.1:1",), tmp_path)
    node = node_object(config, SimpleNamespace(name="process", version="1"), agent_port=1)
    assert node.metadata.labels["kubernetes.io/arch"] == node.status.nodeInfo.architecture == name
