"""The review lists the users who lose the full access that an earlier release gave them."""

from __future__ import annotations

from pathlib import Path

from controlplane.base.security.identity import ADMINS, LIMITED, USERS, user
from controlplane.pb.k8s.certificates_v1_pb2 import CertificateSigningRequest
from controlplane.pb.k8s.rbac_v1_pb2 import ClusterRoleBinding
from controlplane.qd.old_access.old_cluster import OldCluster
from controlplane.qd.old_access.users import find_users_without_roles
from tests.fakes.pki import TestPki


def binding(name, role, *subjects):
    return ClusterRoleBinding(metadata={"name": name}, roleRef={"name": role}, subjects=subjects)


ALL_USERS = {"kind": "Group", "name": USERS}
OPEN = binding("users-may-do-everything", "cluster-admin", ALL_USERS)
BOB = user("bob", ("devs",))


def review(*bindings, users=(BOB,), requests=(), **facts):
    objects = {"ClusterRoleBinding": bindings, "CertificateSigningRequest": requests}
    found = find_users_without_roles(OldCluster(objects, users, **{"is_local": True, **facts}))
    return {one.subject: one.grant.command if one.grant else one.effect for one in found}


def test_a_user_without_a_role_is_listed_with_a_binding_of_their_own():
    others = (user("root", (ADMINS,)), user("limited", (LIMITED,)))
    assert review(OPEN, users=(BOB, *others)) == {
        "user bob": "kubectl create clusterrolebinding quarterdeck:user:bob --clusterrole=cluster-admin --user=bob"
    }


def test_nobody_is_listed_after_the_owner_has_deleted_the_binding():
    assert review(is_local=False) == {}


def test_users_of_a_release_without_roles_are_listed():
    assert list(review(has_roles=False)) == ["user bob"]


def test_a_user_who_was_bound_to_a_lesser_role_is_not_made_an_administrator():
    viewers = binding("viewers", "view", {"kind": "Group", "name": "devs"})
    assert review(OPEN, viewers) == {"user bob": "had full access, and will keep only the role view"}


def test_a_user_is_no_longer_listed_after_the_grant():
    assert review(OPEN, binding("bob", "cluster-admin", {"kind": "User", "name": "bob"})) == {}


def test_subjects_that_the_owner_has_put_into_the_binding_are_listed():
    robot = {"kind": "ServiceAccount", "namespace": "ci", "name": "robot"}
    edited = binding(OPEN.metadata.name, "cluster-admin", {"kind": "Group", "name": "ops"}, robot)
    assert list(review(edited)) == ["group ops", "user system:serviceaccount:ci:robot"]


def test_a_grant_gives_only_the_role_that_the_binding_had():
    """Regression: if the owner had replaced the binding with one for view, every grant still gave cluster-admin."""
    edited = binding(OPEN.metadata.name, "view", ALL_USERS, {"kind": "Group", "name": "ops"})
    assert review(edited) == {
        "user bob": "kubectl create clusterrolebinding quarterdeck:user:bob --clusterrole=view --user=bob",
        "group ops": "kubectl create clusterrolebinding quarterdeck:group:ops --clusterrole=view --group=ops",
    }


def test_an_added_subject_is_no_longer_listed_after_its_grant():
    """Regression: the upgrade of each further machine demanded the same decision again."""
    robot = {"kind": "ServiceAccount", "namespace": "ci", "name": "robot"}
    granted = binding("robot", "cluster-admin", {"kind": "User", "name": "system:serviceaccount:ci:robot"})
    assert review(binding(OPEN.metadata.name, "cluster-admin", robot), granted) == {}


def test_a_user_from_a_signing_request_is_listed(tmp_path: Path):
    requests = [
        CertificateSigningRequest(
            spec={"signerName": "kubernetes.io/kube-apiserver-client"}, status={"certificate": certificate}
        )
        for certificate in (TestPki(tmp_path).issue(user("carol")).certificate, b"not a certificate")
    ]
    assert list(review(OPEN, users=(), requests=requests)) == ["user carol"]


def test_on_machines_unknown_users_are_mentioned_but_need_no_decision():
    (mention,) = find_users_without_roles(OldCluster({"ClusterRoleBinding": [OPEN]}))
    assert not mention.needs_decision
