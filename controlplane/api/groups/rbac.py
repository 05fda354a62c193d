"""Kinds of the group ``rbac.authorization.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api.columns import AGE, CREATED, Column, Values, text, wide
from controlplane.api.kind import Kind
from controlplane.api.rules import roles
from controlplane.kube.encoding.values import at
from controlplane.kube.kinds import names_of
from controlplane.kube.names import check_path_segment
from controlplane.pb.k8s.rbac_v1_pb2 import ClusterRole, ClusterRoleBinding, Role, RoleBinding

__all__ = ["KINDS"]


def _role(values: Values) -> str:
    return f"{at(values, 'roleRef', 'kind')}/{at(values, 'roleRef', 'name')}"


def _subjects(name: str, kind: str) -> Column:
    def read(values: Values) -> str:
        found = [one for one in at(values, "subjects") or () if one.get("kind") == kind]
        return ", ".join("/".join(filter(None, (one.get("namespace"), one.get("name")))) for one in found)

    return wide(name, read)


_SUBJECTS: Final = (
    _subjects("Users", "User"), _subjects("Groups", "Group"), _subjects("ServiceAccounts", "ServiceAccount"),
)  # fmt: skip
_BINDING: Final = (text("Role", _role), AGE, *_SUBJECTS)

KINDS: Final = (
    Kind(
        *names_of("rbac.authorization.k8s.io/v1", "ClusterRole"),
        model=ClusterRole,
        validate=roles.validate_cluster_role,
        creates_on_update=True,
        check_name=check_path_segment,
        columns=(CREATED,),
    ),
    Kind(
        *names_of("rbac.authorization.k8s.io/v1", "ClusterRoleBinding"),
        model=ClusterRoleBinding,
        fill=roles.fill_binding,
        validate=roles.validate_binding,
        validate_update=roles.validate_binding_update,
        creates_on_update=True,
        check_name=check_path_segment,
        columns=_BINDING,
    ),
    Kind(
        *names_of("rbac.authorization.k8s.io/v1", "Role"),
        model=Role,
        validate=roles.validate_role,
        creates_on_update=True,
        check_name=check_path_segment,
        readers="admin", writers="admin",
        columns=(CREATED,),
    ),
    Kind(
        *names_of("rbac.authorization.k8s.io/v1", "RoleBinding"),
        model=RoleBinding,
        fill=roles.fill_binding,
        validate=roles.validate_binding,
        validate_update=roles.validate_binding_update,
        creates_on_update=True,
        check_name=check_path_segment,
        readers="admin", writers="admin",
        columns=_BINDING,
    ),
)  # fmt: skip
