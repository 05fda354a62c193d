"""The API does not drop the alpha fields that restrict a pod."""

from __future__ import annotations

from controlplane.api.rules.core.pod_defaults import default_pod_spec
from controlplane.kube.protections import demands_of
from controlplane.pb.k8s.core_v1_pb2 import PodSpec


def test_the_defaults_of_a_pod_keep_all_its_demands() -> None:
    container = {
        "volumeMounts": [{"bindMountOptions": ["noexec"]}],
        "livenessProbe": {"handler": {"grpc": {"mode": "TLS"}}},
    }
    sources = [
        {"emptyDir": {"mode": 0o700}},
        {"secret": {"defaultUser": 1, "items": [{"user": 1}]}},
        {"projected": {"sources": [{"serviceAccountToken": {"user": 1}}]}},
    ]
    spec = PodSpec(containers=[container], volumes=[{"volumeSource": one} for one in sources])
    before = list(demands_of({}, spec))
    default_pod_spec(spec)
    assert list(demands_of({}, spec)) == before
    assert len([one for one in before if not one.is_default]) == 6
