"""Kinds of the group ``rbac.authorization.k8s.io``."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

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


def _kind(name: str, **declared: Any) -> Kind:
    names = names_of("rbac.authorization.k8s.io/v1", name)
    return Kind(*names, creates_on_update=True, check_name=check_path_segment, **declared)


_binding: Final = partial(
    _kind,
    fill=roles.fill_binding,
    validate=roles.validate_binding,
    validate_update=roles.validate_binding_update,
    columns=(Column("Role", lambda o: f"{o.roleRef.kind}/{o.roleRef.name}"), AGE, *_SUBJECTS),
)

KINDS: Final = (
    _kind("ClusterRole", validate=roles.validate_cluster_role, columns=(CREATED,)),
    _binding("ClusterRoleBinding"),
    _kind("Role", validate=roles.validate_role, readers="admin", writers="admin", columns=(CREATED,)),
    _binding("RoleBinding", readers="admin", writers="admin"),
)
