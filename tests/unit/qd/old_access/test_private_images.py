"""The pods that may rely on an image that another pod has pulled."""

from __future__ import annotations

from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.qd.old_access.old_cluster import OldCluster
from controlplane.qd.old_access.private_images import find_borrowed_images


def pod(name: str, node: str, image: str, *secrets: str) -> Pod:
    spec = {"nodeName": node, "containers": [{"image": image}], "imagePullSecrets": [{"name": one} for one in secrets]}
    return Pod(metadata={"name": name, "namespace": "shop"}, spec=spec, status={"phase": "Running"})


def test_only_a_pod_without_secrets_beside_a_pod_with_secrets_is_listed() -> None:
    pods = [
        pod("owner", "n1", "app:1", "pull"),
        pod("guest", "n1", "app:1"),
        pod("elsewhere", "n2", "app:1"),
        pod("other", "n1", "web:1"),
    ]
    assert [one.subject for one in find_borrowed_images(OldCluster({"Pod": pods}))] == ["pod shop/guest"]
