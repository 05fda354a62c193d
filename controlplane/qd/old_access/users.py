"""Finds the users who are administrators only because they were given no role."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from controlplane.api.rules.rbac import GROUP, OPEN_BINDING
from controlplane.base.errors import ConfigError
from controlplane.base.security.identity import LIMITED, USERS, Identity, IdentityError, IdentityKind
from controlplane.base.security.pki import read_certificate
from controlplane.kube.users import user_name
from controlplane.pb.k8s.certificates_v1_pb2 import CertificateSigningRequest
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from controlplane.pb.k8s.rbac_v1_pb2 import ClusterRoleBinding, RoleBinding, RoleRef, Subject
from controlplane.qd.old_access import grants
from controlplane.qd.old_access.old_cluster import OldCluster
from controlplane.qd.old_access.reliance import Reliance

__all__ = ["find_users_without_roles"]

#: The kind and the name of a subject → its roles, as text.
_Roles = dict[tuple[str, str], list[str]]

_ADMIN: Final = "cluster-admin"
_ALL_USERS: Final = ("Group", USERS)
#: Stands for the access that releases without roles have given.
_BEFORE_ROLES: Final = ClusterRoleBinding(
    metadata=ObjectMeta(name=OPEN_BINDING), roleRef=RoleRef(name=_ADMIN), subjects=[Subject(kind="Group", name=USERS)]
)
_UNKNOWN_USERS: Final = Reliance(
    "users whose certificates were issued without --role on another machine, if there are any",
    "they will have no access until you bind a role to them",
    needs_decision=False,
)


def find_users_without_roles(cluster: OldCluster) -> Iterator[Reliance]:
    """Yield the subjects of ``OPEN_BINDING``. Its group of all users gets no grant, because that would include future
    users. Each known member gets one. An owner may have given that binding other subjects, or a lesser role."""
    bindings = cluster.all(ClusterRoleBinding) if cluster.has_roles else [_BEFORE_ROLES]
    roles = _roles_by_subject(cluster)
    for binding in (one for one in bindings if one.metadata.name == OPEN_BINDING):
        role = binding.roleRef.name
        for kind, name in map(_kind_and_name, binding.subjects):
            if (kind, name) == _ALL_USERS:
                yield from _known_users(cluster, role, roles)
            elif {role, _ADMIN}.isdisjoint(roles.get((kind, name), ())):
                yield _losing(role, kind, name)


def _known_users(cluster: OldCluster, role: str, roles: _Roles) -> Iterator[Reliance]:
    """A user who has another binding gets no grant, because the owner has chosen that role."""
    if not cluster.is_local:
        yield _UNKNOWN_USERS
    users = {one.name: one for one in (*cluster.users, *_signed_on_request(cluster)) if _is_in_group_of_all(one)}
    for name, user in sorted(users.items()):
        subjects = [("User", name), _ALL_USERS, *(("Group", group) for group in user.organizations)]
        own = sorted({one for subject in subjects for one in roles.get(subject, ())})
        if not own:
            yield _losing(role, "User", name)
        elif {role, _ADMIN}.isdisjoint(own):
            yield Reliance(f"user {name}", f"had {_access_of(role)}, and will keep only the role {', '.join(own)}")


def _is_in_group_of_all(user: Identity) -> bool:
    is_person = user.kind is IdentityKind.USER and not user.name.startswith("system:")
    return is_person and not user.is_admin and LIMITED not in user.organizations


def _signed_on_request(cluster: OldCluster) -> Iterator[Identity]:
    for request in cluster.all(CertificateSigningRequest):
        if request.status.certificate and request.spec.signerName == "kubernetes.io/kube-apiserver-client":
            with suppress(ConfigError, IdentityError):  # such a certificate has given no access
                yield read_certificate(request.status.certificate).identity


def _roles_by_subject(cluster: OldCluster) -> _Roles:
    roles: _Roles = {}
    bindings: list[ClusterRoleBinding | RoleBinding] = [*cluster.all(RoleBinding)]
    bindings += [one for one in cluster.all(ClusterRoleBinding) if one.metadata.name != OPEN_BINDING]
    for binding in bindings:
        where = f" in {binding.metadata.namespace}" if binding.metadata.namespace else ""
        for subject in binding.subjects:
            roles.setdefault(_kind_and_name(subject), []).append(binding.roleRef.name + where)
    return roles


def _kind_and_name(subject: Subject) -> tuple[str, str]:
    if subject.kind == "ServiceAccount":
        return "User", user_name(subject.namespace, subject.name)
    return subject.kind, subject.name


def _access_of(role: str) -> str:
    return "full access" if role == _ADMIN else f"the role {role}"


def _losing(role: str, kind: str, who: str) -> Reliance:
    """The binding of a user has the name that ``qd certs issue user --role`` replaces."""
    name = f"quarterdeck:{kind.lower()}:{who}"
    manifest = {
        "apiVersion": f"{GROUP}/v1",
        "kind": "ClusterRoleBinding",
        "metadata": {"name": name},
        "roleRef": {"apiGroup": GROUP, "kind": "ClusterRole", "name": role},
        "subjects": [{"apiGroup": GROUP, "kind": kind, "name": who}],
    }
    words = ["create", "clusterrolebinding", name, f"--clusterrole={role}", f"--{kind.lower()}={who}"]
    effect = f"had {_access_of(role)}, and will lose it"
    return Reliance(f"{kind.lower()} {who}", effect, grants.create(manifest, words))
