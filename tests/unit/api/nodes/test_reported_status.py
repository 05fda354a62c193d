"""Reports of agents are adapted so that the API does not refuse them."""

from __future__ import annotations

import pytest

from controlplane.api.nodes.reported_status import make_acceptable
from controlplane.pb.k8s.core_v1_pb2 import Pod, PodStatus


@pytest.mark.parametrize(
    ("group", "statuses"), [("containers", "containerStatuses"), ("initContainers", "initContainerStatuses")]
)
@pytest.mark.parametrize(
    ("policy", "own_policy", "exit_code", "stays"),
    [
        ("Never", None, 1, True),
        ("OnFailure", None, 0, True),
        ("OnFailure", None, 1, False),
        ("Always", None, 0, False),
        ("Never", "Always", 0, False),
    ],
)
def test_a_container_that_may_not_restart_stays_terminated(group, statuses, policy, own_policy, exit_code, stays):
    stored = Pod(
        spec={"restartPolicy": policy, group: [{"name": "c", "restartPolicy": own_policy}]},
        status={statuses: [{"name": "c", "state": {"terminated": {"exitCode": exit_code}}}]},
    )
    status = PodStatus(**{statuses: [{"name": "c", "state": {"waiting": {}}}]})
    make_acceptable(status, stored)
    assert getattr(status, statuses)[0].state.HasField("terminated") == stays
