"""Binds a role to a user, for ``qd certs issue user --role``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final
from urllib.parse import quote

from controlplane.base.errors import ConfigError, StatusError
from controlplane.base.security.identity import Identity
from controlplane.client import NotFoundError
from controlplane.client.http_client import HttpClient
from controlplane.qd.cli_common.common import CliSettings, err

__all__ = ["bind_role", "namespace_of_role"]

_GROUP: Final = "rbac.authorization.k8s.io"
_BINDING_PREFIX: Final = "quarterdeck:user:"
_ENFORCE: Final = "pod-security.kubernetes.io/enforce"
_WORKLOADS: Final = {"pods", "deployments", "replicasets", "statefulsets", "daemonsets", "jobs", "cronjobs"}


async def bind_role(settings: CliSettings, who: Identity, role: str, namespace: str) -> str:
    """Give a user this role, in place of the role from an earlier call. Without a namespace, that of the earlier role
    stays. Return the namespace, which is empty for all of them. Raises ApiError and ConfigError."""
    name = _BINDING_PREFIX + who.name
    async with settings.http() as http:
        bindings = await _bindings(http)
        namespace = namespace or _namespace_of(who, bindings)
        labels: dict[str, str] = {}
        if namespace:
            found = await http.ask("GET", f"/api/v1/namespaces/{quote(namespace, safe='')}")
            labels = found["metadata"].get("labels") or {}
        binding: dict[str, Any] = {
            "apiVersion": f"{_GROUP}/v1", "kind": "RoleBinding" if namespace else "ClusterRoleBinding",
            "metadata": {"name": name}, "subjects": [{"apiGroup": _GROUP, "kind": "User", "name": who.name}],
            "roleRef": {"apiGroup": _GROUP, "kind": await _kind_of(http, role, namespace), "name": role},
        }  # fmt: skip
        for other in bindings:
            place, other_name = other["metadata"].get("namespace", ""), other["metadata"]["name"]
            where = f" in {place}" if place else ""
            if other_name == name:
                await http.ask("DELETE", _path(place, "rolebindings", name))
                err.print(f"removed the earlier role {other['roleRef']['name']}{where}")
            elif _names(other, who):
                err.print(f"warning: the binding {other_name} also gives {other['roleRef']['name']}{where}")
        await http.ask("POST", _path(namespace, "rolebindings"), body=binding)
        kind = binding["roleRef"]["kind"]
        rules = (await http.ask("GET", _path(namespace if kind == "Role" else "", "roles", role))).get("rules") or ()
        for warning in _escapes(rules, namespace, labels):
            err.print(f"warning: {who.name} {warning}")
    return namespace


async def namespace_of_role(settings: CliSettings, who: Identity) -> str:
    """Return the namespace of an earlier :func:`bind_role`. It is empty if there is none, or the cluster is down."""
    why = await settings.obstacle()  # a client would end the command in that case
    if why is None:
        try:
            async with settings.http() as http:
                return _namespace_of(who, await _bindings(http))
        except StatusError as error:
            why = error.message
    err.print(f"the kubeconfig names no namespace, because the role of {who.name} cannot be read: {why}")
    return ""


async def _bindings(http: HttpClient) -> list[Any]:
    listed = [await http.ask("GET", f"/apis/{_GROUP}/v1/{kind}") for kind in ("clusterrolebindings", "rolebindings")]
    return [one for page in listed for one in page["items"]]


def _namespace_of(who: Identity, bindings: Sequence[Mapping[str, Any]]) -> str:
    own = (one["metadata"] for one in bindings if one["metadata"]["name"] == _BINDING_PREFIX + who.name)
    return next((meta.get("namespace", "") for meta in own), "")


def _escapes(rules: Sequence[Mapping[str, Any]], namespace: str, labels: Mapping[str, str]) -> Iterator[str]:
    """Say how a role gives more access than its name suggests."""

    def allows(verbs: set[str], resources: set[str]) -> bool:
        return any(
            {"*", *verbs} & {*one.get("verbs", ())} and {"*", *resources} & {*one.get("resources", ())} for one in rules
        )

    level = labels.get(_ENFORCE, "privileged" if namespace in ("", "kube-system") else "baseline")
    if allows({"create", "update", "patch"}, _WORKLOADS) and level == "privileged":
        remedy = "choose a namespace that enforces baseline" if namespace else "add --namespace"
        yield f"can start pods that read the files of machines, including the CA's key. To prevent that, {remedy}"
    if namespace in ("", "kube-system") and allows({"get", "list"}, {"secrets"}):
        yield "can read the Secrets in kube-system, including the secret and the credentials of the backups"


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
