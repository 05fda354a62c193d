"""The provider id on its way from ``qd join`` through the agent to the Node."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from controlplane.api.nodes.node_registration import _describe
from controlplane.base.errors import ConfigError
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.qd.cli import join
from node.config import AgentConfig
from node.link.node_object import node_object


def test_the_node_gets_the_id_of_its_agent_and_keeps_it(tmp_path, caplog):
    stored = Node()
    for given in ("", "hcloud://1", "", "hcloud://2"):
        config = AgentConfig("n", ("127.0.0.1:1",), tmp_path, provider_id=given)
        _describe(stored, node_object(config, SimpleNamespace(name="process", version="1"), agent_port=1))
    assert stored.spec.providerID == "hcloud://1"
    assert caplog.text.count("event=provider_id_refused") == 1


def test_join_adds_the_id_to_the_other_arguments_of_the_agent():
    given = ["--taint=x:NoSchedule", "--provider-id", "a://0"]
    assert join._with_provider_id("a://1", given) == ("--taint=x:NoSchedule", "--provider-id=a://1")


@pytest.mark.parametrize(
    ("role", "given", "said"), [("--no-node", "a://1", "has none"), ("--node", "a://", "whole id")]
)
def test_join_refuses_an_id_that_cannot_work(tmp_path, role, given, said):
    done = CliRunner().invoke(join.join, [role, "--provider-id", given, "--data-dir", str(tmp_path)])
    assert said in (str(done.exception) if isinstance(done.exception, ConfigError) else done.output)
