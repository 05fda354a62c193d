"""Finds the users who are administrators only because they were given no role."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from controlplane.api.rules.rbac import GROUP, OPEN_BINDING
from controlplane.base.errors import ConfigError
from controlplane.base.identity import LIMITED, USERS, Identity, IdentityError, IdentityKind
from controlplane.base.pki import read_certificate
from controlplane.holes import grants
from controlplane.holes.old_cluster import OldCluster
from controlplane.holes.reliance import Reliance
from controlplane.kube.users import user_name
from controlplane.pb.k8s.certificates_v1_pb2 import CertificateSigningRequest
from controlplane.pb.k8s.rbac_v1_pb2 import ClusterRoleBinding, RoleBinding, Subject

__all__ = ["find_users_without_roles"]

_ALL_USERS: Final = Subject(kind="Group", name=USERS)
_UNKNOWN_USERS: Final = Reliance(
    "users whose certificates were issued without --role on another machine, if there are any",
    "they will have no access until you bind a role to them",
    needs_decision=False,
)


def find_users_without_roles(cluster: OldCluster) -> Iterator[Reliance]:
    """Yield the subjects of ``OPEN_BINDING``. Its group of all users gets no grant, because that would include future
    users. Each known member gets one."""
    bindings = [one for one in cluster.all(ClusterRoleBinding) if one.metadata.name == OPEN_BINDING]
    subjects = [subject for one in bindings for subject in one.subjects] if cluster.has_roles else [_ALL_USERS]
    for subject in subjects:
        if (subject.kind, subject.name) == (_ALL_USERS.kind, _ALL_USERS.name):
            yield from _known_users(cluster)
        else:  # an owner has added it
            yield _losing_all(subject)


def _known_users(cluster: OldCluster) -> Iterator[Reliance]:
    """A user who has another binding gets no grant, because the owner has chosen that role."""
    if not cluster.is_local:
        yield _UNKNOWN_USERS
    users = {one.name: one for one in (*cluster.users, *_signed_on_request(cluster)) if _is_in_group_of_all(one)}
    roles = _roles_by_subject(cluster)
    for name, user in sorted(users.items()):
        subjects = [("User", name), ("Group", USERS), *(("Group", group) for group in user.organizations)]
        own = sorted({role for subject in subjects for role in roles.get(subject, ())})
        if not own:
            yield _losing_all(Subject(kind="User", name=name))
        elif "cluster-admin" not in own:
            yield Reliance(f"user {name}", f"had full access, and will keep only the role {', '.join(own)}")


def _is_in_group_of_all(user: Identity) -> bool:
    is_person = user.kind is IdentityKind.USER and not user.name.startswith("system:")
    return is_person and not user.is_admin and LIMITED not in user.organizations


def _signed_on_request(cluster: OldCluster) -> Iterator[Identity]:
    for request in cluster.all(CertificateSigningRequest):
        if request.status.certificate and request.spec.signerName == "kubernetes.io/kube-apiserver-client":
            with suppress(ConfigError, IdentityError):  # such a certificate has given no access
                yield read_certificate(request.status.certificate).identity


def _roles_by_subject(cluster: OldCluster) -> dict[tuple[str, str], list[str]]:
    roles: dict[tuple[str, str], list[str]] = {}
    bindings: list[ClusterRoleBinding | RoleBinding] = [*cluster.all(RoleBinding)]
    bindings += [one for one in cluster.all(ClusterRoleBinding) if one.metadata.name != OPEN_BINDING]
    for binding in bindings:
        where = f" in {binding.metadata.namespace}" if binding.metadata.namespace else ""
        for subject in binding.subjects:
            roles.setdefault((subject.kind, subject.name), []).append(binding.roleRef.name + where)
    return roles


def _losing_all(subject: Subject) -> Reliance:
    """The binding of a user has the name that ``qd certs issue user --role`` replaces."""
    kind = "Group" if subject.kind == "Group" else "User"
    who = user_name(subject.namespace, subject.name) if subject.kind == "ServiceAccount" else subject.name
    name = f"quarterdeck:{kind.lower()}:{who}"
    manifest = {
        "apiVersion": f"{GROUP}/v1",
        "kind": "ClusterRoleBinding",
        "metadata": {"name": name},
        "roleRef": {"apiGroup": GROUP, "kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"apiGroup": GROUP, "kind": kind, "name": who}],
    }
    words = ["create", "clusterrolebinding", name, "--clusterrole=cluster-admin", f"--{kind.lower()}={who}"]
    return Reliance(f"{kind.lower()} {who}", "had full access, and will lose it", grants.create(manifest, words))
