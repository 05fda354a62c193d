"""Binds a role to a user, for ``qd certs issue user --role``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import quote

from controlplane.base.errors import ConfigError
from controlplane.base.identity import Identity
from controlplane.cli.certs_revoke import old_replicas, replica_statuses
from controlplane.cli.common import CliSettings, err
from controlplane.client import NotFoundError
from controlplane.client.http_client import HttpClient

__all__ = ["bind_role"]

_GROUP: Final = "rbac.authorization.k8s.io"


async def bind_role(settings: CliSettings, who: Identity, role: str, namespace: str) -> None:
    """Give a user this role, in place of the role from an earlier call. Raises ApiError and ConfigError."""
    statuses = await replica_statuses(settings.resolve_endpoints(), settings.credentials())
    if old := old_replicas(statuses):
        raise ConfigError(f"the release of {', '.join(old)} would give this user full access: first run `qd upgrade`")
    if silent := [one.name for one, status in statuses.items() if status is None]:
        err.print(
            f"warning: if {', '.join(silent)} returns with a release before 0.7.0, it gives this user full access"
        )
    name = f"quarterdeck:user:{who.name}"
    async with settings.http() as http:
        if namespace:
            await http.ask("GET", f"/api/v1/namespaces/{quote(namespace, safe='')}")
        binding = {
            "apiVersion": f"{_GROUP}/v1", "kind": "RoleBinding" if namespace else "ClusterRoleBinding",
            "metadata": {"name": name}, "subjects": [{"apiGroup": _GROUP, "kind": "User", "name": who.name}],
            "roleRef": {"apiGroup": _GROUP, "kind": await _kind_of(http, role, namespace), "name": role},
        }  # fmt: skip
        for resource in ("clusterrolebindings", "rolebindings"):
            for other in (await http.ask("GET", f"/apis/{_GROUP}/v1/{resource}"))["items"]:
                place, other_name = other["metadata"].get("namespace", ""), other["metadata"]["name"]
                where = f" in {place}" if place else ""
                if other_name == name:
                    await http.ask("DELETE", _path(place, "rolebindings", name))
                    err.print(f"removed the earlier role {other['roleRef']['name']}{where}")
                elif _names(other, who):
                    err.print(f"warning: the binding {other_name} also gives {other['roleRef']['name']}{where}")
        await http.ask("POST", _path(namespace, "rolebindings"), body=binding)


async def _kind_of(http: HttpClient, role: str, namespace: str) -> str:
    for place in dict.fromkeys(("", namespace)):
        try:
            return str((await http.ask("GET", _path(place, "roles", role)))["kind"])
        except NotFoundError:
            continue
    raise ConfigError(f"there is no role {role!r}: use view, edit, admin, or another one of `qd get clusterroles`")


def _path(namespace: str, resource: str, *name: str) -> str:
    parts = ("namespaces", namespace, resource) if namespace else (f"cluster{resource}",)
    return "/".join([f"/apis/{_GROUP}/v1", *(quote(part, safe="") for part in (*parts, *name))])


def _names(binding: Mapping[str, Any], who: Identity) -> bool:
    own = {("User", who.name), *(("Group", group) for group in who.organizations)}
    return any((one.get("kind"), one.get("name")) in own for one in binding.get("subjects") or ())
