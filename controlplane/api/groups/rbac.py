"""Kinds of the group ``rbac.authorization.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api.columns import AGE, CREATED, Column, wide
from controlplane.api.kind import Kind
from controlplane.api.rules import roles
from controlplane.kube.kinds import names_of
from controlplane.kube.names import check_path_segment
from controlplane.pb.k8s.rbac_v1_pb2 import ClusterRoleBinding, RoleBinding

__all__ = ["KINDS"]


def _subjects(name: str, kind: str) -> Column:
    def read(obj: RoleBinding | ClusterRoleBinding) -> str:
        return ", ".join("/".join(filter(None, (one.namespace, one.name))) for one in obj.subjects if one.kind == kind)

    return wide(name, read)


_SUBJECTS: Final = (
    _subjects("Users", "User"), _subjects("Groups", "Group"), _subjects("ServiceAccounts", "ServiceAccount"),
)  # fmt: skip
_BINDING: Final = (Column("Role", lambda o: f"{o.roleRef.kind}/{o.roleRef.name}"), AGE, *_SUBJECTS)

KINDS: Final = (
    Kind(
        *names_of("rbac.authorization.k8s.io/v1", "ClusterRole"),
        validate=roles.validate_cluster_role,
        creates_on_update=True,
        check_name=check_path_segment,
        columns=(CREATED,),
    ),
    Kind(
        *names_of("rbac.authorization.k8s.io/v1", "ClusterRoleBinding"),
        fill=roles.fill_binding,
        validate=roles.validate_binding,
        validate_update=roles.validate_binding_update,
        creates_on_update=True,
        check_name=check_path_segment,
        columns=_BINDING,
    ),
    Kind(
        *names_of("rbac.authorization.k8s.io/v1", "Role"),
        validate=roles.validate_role,
        creates_on_update=True,
        check_name=check_path_segment,
        readers="admin", writers="admin",
        columns=(CREATED,),
    ),
    Kind(
        *names_of("rbac.authorization.k8s.io/v1", "RoleBinding"),
        fill=roles.fill_binding,
        validate=roles.validate_binding,
        validate_update=roles.validate_binding_update,
        creates_on_update=True,
        check_name=check_path_segment,
        readers="admin", writers="admin",
        columns=_BINDING,
    ),
)  # fmt: skip
