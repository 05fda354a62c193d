"""The mounts in the status of a container."""

from __future__ import annotations

from pathlib import Path

from controlplane.kube.encoding.jsonpb import to_json
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.kubelet.pod_status import ContainerView, PodState, build_status
from node.runtime.base import ContainerInfo, ContainerState


def test_a_container_status_lists_all_mounts_with_their_recursive_mode():
    writable = {"name": "v", "mountPath": "/a"}
    plain = {"name": "v", "mountPath": "/b", "readOnly": True}
    recursive = {**plain, "mountPath": "/c", "recursiveReadOnly": "IfPossible"}
    pod = Pod(spec={"containers": [{"name": "main", "volumeMounts": [writable, plain, recursive]}]})
    run = ContainerInfo(
        id="1", pod_uid="a", name="main", attempt=0, image="web", state=ContainerState.RUNNING, pid=1, created_at_ms=1,
        started_at_ms=1, finished_at_ms=0, exit_code=0, reason="", message="", log_path=Path(),
        has_recursive_mounts=True,
    )  # fmt: skip
    status = build_status(pod, PodState({}, {"main": ContainerView(run)}, "", "", 0), None, 0)
    assert to_json(status.containerStatuses[0])["volumeMounts"] == [
        writable,
        plain | {"recursiveReadOnly": "Disabled"},
        recursive | {"recursiveReadOnly": "Enabled"},
    ]
