"""The garbage collector deletes a claim with its owner, so the claims of a StatefulSet get one only by its policy."""

from __future__ import annotations

import pytest

from controlplane.controllers.workloads.statefulset_claims import new_claims, owner_of_claims
from controlplane.pb.k8s.apps_v1_pb2 import StatefulSet
from controlplane.pb.k8s.core_v1_pb2 import Pod

pytestmark = pytest.mark.quick


def stateful_set(**policy: str) -> StatefulSet:
    spec = {"replicas": 1, "persistentVolumeClaimRetentionPolicy": policy}
    return StatefulSet(metadata={"name": "db", "uid": "set"}, spec=spec)


@pytest.mark.parametrize(
    ("policy", "owners"),
    [({}, [None, None]), ({"whenScaled": "Delete"}, [None, "pod"]), ({"whenDeleted": "Delete"}, ["set", "set"])],
)
def test_a_claim_gets_an_owner_only_if_the_policy_deletes_it(policy: dict[str, str], owners: list[str | None]) -> None:
    pod = Pod(metadata={"uid": "pod"})
    found = [owner_of_claims(stateful_set(**policy), ordinal, pod) for ordinal in (0, 1)]
    assert [one and one.uid for one in found] == owners


def test_no_policy_deletes_a_claim_that_has_another_controller() -> None:
    deleting = stateful_set(whenDeleted="Delete")
    deleting.spec.volumeClaimTemplates.add().metadata.ownerReferences.add(uid="operator", controller=True)
    (claim,) = new_claims(deleting, 0)
    assert [one.uid for one in claim.metadata.ownerReferences] == ["operator"]
