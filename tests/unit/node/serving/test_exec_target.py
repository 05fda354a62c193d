"""A command runs only in the pod that the API server has checked."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.errors import StatusError
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1.api_pb2 import ExecStart
from node.serving.server import AgentServer


def test_an_earlier_pod_with_the_same_name_is_not_found() -> None:
    pods = SimpleNamespace(find=lambda *_: SimpleNamespace(pod=Pod(metadata={"uid": "old"})))
    agent = AgentServer(pods, SimpleNamespace(list_containers=list), SystemClock())
    with pytest.raises(StatusError, match="pod default/web is not on this node"):
        agent._exec._find(ExecStart(namespace="default", pod="web", pod_uid="new"))
