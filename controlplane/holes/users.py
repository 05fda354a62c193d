"""Finds the users who are administrators only because they were given no role."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.base.identity import Identity, IdentityError, IdentityKind
from controlplane.base.pki import read_certificate
from controlplane.holes import grants
from controlplane.holes.old_cluster import OldCluster
from controlplane.holes.reliance import Reliance
from controlplane.pb.k8s.certificates_v1_pb2 import CertificateSigningRequest
from controlplane.pb.k8s.rbac_v1_pb2 import ClusterRoleBinding, RoleBinding

__all__ = ["find_users_without_roles", "is_open_to_users"]

_RBAC: Final = "rbac.authorization.k8s.io"
#: Up to 0.9.0, this binding gave full access to every user whose certificate lacked that group.
_OPEN_BINDING: Final = "users-may-do-everything"
_LIMITED: Final = "quarterdeck:limited"
_UNKNOWN_USERS: Final = Reliance(
    "users whose certificates were issued without --role on another machine, if there are any",
    "they will have no access until you bind a role to them",
    needs_decision=False,
)


def is_open_to_users(cluster: OldCluster) -> bool:
    bindings = cluster.all(ClusterRoleBinding)
    return not cluster.has_roles or any(one.metadata.name == _OPEN_BINDING for one in bindings)


def find_users_without_roles(cluster: OldCluster) -> Iterator[Reliance]:
    """A binding that names the user shows that the owner has chosen a role. Such a user is listed without a grant."""
    if not is_open_to_users(cluster):
        return
    if not cluster.is_local:
        yield _UNKNOWN_USERS
    users = {one.name: one for one in (*cluster.users, *_signed_on_request(cluster)) if _has_used_the_hole(one)}
    roles = _roles_by_subject(cluster)
    for name, user in sorted(users.items()):
        subjects = [("User", name), *(("Group", group) for group in user.organizations)]
        own = sorted({role for subject in subjects for role in roles.get(subject, ())})
        if not own:
            yield Reliance(f"user {name}", "has full access, and will have none", _make_administrator(name))
        elif "cluster-admin" not in own:
            yield Reliance(f"user {name}", f"has full access, and will keep only {', '.join(own)}")


def _has_used_the_hole(user: Identity) -> bool:
    is_user = user.kind is IdentityKind.USER and not user.name.startswith("system:")
    return is_user and not user.is_admin and _LIMITED not in user.organizations


def _signed_on_request(cluster: OldCluster) -> Iterator[Identity]:
    for request in cluster.all(CertificateSigningRequest):
        if request.status.certificate:
            with suppress(ConfigError, IdentityError):  # another signer may store anything, and it opens nothing
                yield read_certificate(request.status.certificate).identity


def _roles_by_subject(cluster: OldCluster) -> dict[tuple[str, str], list[str]]:
    roles: dict[tuple[str, str], list[str]] = {}
    bindings: list[ClusterRoleBinding | RoleBinding] = [*cluster.all(ClusterRoleBinding), *cluster.all(RoleBinding)]
    for binding in bindings:
        where = f" in {binding.metadata.namespace}" if binding.metadata.namespace else ""
        for subject in binding.subjects:
            roles.setdefault((subject.kind, subject.name), []).append(binding.roleRef.name + where)
    return roles


def _make_administrator(user: str) -> grants.Grant:
    """Use the name that ``qd certs issue user --role`` replaces."""
    name = f"quarterdeck:user:{user}"
    manifest = {
        "apiVersion": f"{_RBAC}/v1",
        "kind": "ClusterRoleBinding",
        "metadata": {"name": name},
        "roleRef": {"apiGroup": _RBAC, "kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"apiGroup": _RBAC, "kind": "User", "name": user}],
    }
    return grants.create(
        manifest, ["create", "clusterrolebinding", name, "--clusterrole=cluster-admin", f"--user={user}"]
    )
