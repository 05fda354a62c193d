"""Kinds of the group ``rbac.authorization.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api.columns import Column
from controlplane.api.kind import Kind
from controlplane.api.rules import rbac
from controlplane.api.stored_columns import AGE, CREATED, Values, text, wide
from controlplane.kube.encoding.values import at
from controlplane.kube.kinds import names_of
from controlplane.kube.names import check_path_segment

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
        creates_on_update=True,
        check_name=check_path_segment,
        columns=(CREATED,),
    ),
    Kind(
        *names_of("rbac.authorization.k8s.io/v1", "ClusterRoleBinding"),
        creates_on_update=True,
        check_name=check_path_segment,
        fill=rbac.fill_role_binding,
        validate_update=rbac.validate_update,
        columns=_BINDING,
    ),
    Kind(
        *names_of("rbac.authorization.k8s.io/v1", "Role"),
        creates_on_update=True,
        check_name=check_path_segment,
        readers="admin", writers="admin",
        columns=(CREATED,),
    ),
    Kind(
        *names_of("rbac.authorization.k8s.io/v1", "RoleBinding"),
        creates_on_update=True,
        check_name=check_path_segment,
        fill=rbac.fill_role_binding,
        validate_update=rbac.validate_update,
        readers="admin", writers="admin",
        columns=_BINDING,
    ),
)  # fmt: skip
