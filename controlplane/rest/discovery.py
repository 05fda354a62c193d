"""Discovery of the served kinds, with their verbs and subresources.

Clients can request it for each group and version, or for all of them at once ("aggregated").
"""

from __future__ import annotations

import base64
import hashlib
import json
import platform
from collections.abc import Iterable, Sequence
from typing import Any, Final

from controlplane.api.kinds import ServedKinds
from controlplane.api.registry import Kind
from controlplane.base.processes import process
from controlplane.kube.encoding.schema import kubernetes_version
from controlplane.rest import usage
from controlplane.rest.extension_discovery import ExtensionApi, by_priority, version_order
from controlplane.rest.reviews import REVIEWS
from controlplane.rest.special_writes import BINDINGS

__all__ = [
    "aggregated",
    "group",
    "group_versions",
    "groups",
    "release",
    "resources",
    "rows",
    "serves",
    "subresources",
    "verbs_of",
    "versions",
]

_VERBS: Final = ("create", "delete", "deletecollection", "get", "list", "patch", "update", "watch")
_VERBS_OF_NAMESPACES: Final = tuple(verb for verb in _VERBS if verb != "deletecollection")
#: Kinds whose objects are computed and not stored, with their verbs.
_ANSWERED: Final[tuple[tuple[Kind, tuple[str, ...]], ...]] = (
    *((kind, ("get", "list")) for kind in usage.KINDS),
    *((kind, ("create",)) for kind in (*REVIEWS, *BINDINGS)),
)


def verbs_of(kind: Kind) -> tuple[str, ...]:
    """The verbs of a stored kind. As in Kubernetes, namespaces can be deleted only by name."""
    return _VERBS_OF_NAMESPACES if kind.qualified == "namespaces" else _VERBS


def rows(kinds: ServedKinds, api_version: str) -> list[tuple[Kind, tuple[str, ...]]]:
    """The kinds of one API version and their verbs, in the order in which ``kubectl get all`` shows them."""
    stored = [(kind, verbs_of(kind)) for kind in kinds.by_api_version.get(api_version, ())]
    answered = [(kind, verbs) for kind, verbs in _ANSWERED if kind.api_version == api_version]
    return sorted(stored + answered, key=lambda row: row[0].resource)


def group_versions(kinds: ServedKinds) -> tuple[str, ...]:
    """All served API versions, such as ``v1`` and ``apps/v1``."""
    return tuple(dict.fromkeys((*kinds.by_api_version, *(kind.api_version for kind, _ in _ANSWERED))))


def serves(kinds: ServedKinds, api_version: str) -> bool:
    """Whether an API version is one of :func:`group_versions`."""
    return api_version in kinds.by_api_version or any(kind.api_version == api_version for kind, _ in _ANSWERED)


def subresources(kind: Kind) -> Iterable[tuple[str, str, str, tuple[str, ...]]]:
    """The subresources of a kind. Each has a name, the apiVersion and kind of its objects, and its verbs."""
    if kind.has_status:
        yield "status", kind.api_version, kind.kind, ("get", "patch", "update")
    if kind.scale is not None:
        yield "scale", "autoscaling/v1", "Scale", ("get", "patch", "update")
    for one in kind.subresources:
        yield one.name, one.api_version or kind.api_version, one.kind or kind.kind, one.verbs


def _split(api_version: str) -> tuple[str, str]:
    group, _, version = api_version.rpartition("/")
    return group, version


def release() -> dict[str, str]:
    """The fields of ``/version``: the Kubernetes release whose API is served, which charts check, and our own release.

    Clients require all fields. A build does not know its commit, so ``gitCommit`` is the id of its sources, as in
    :func:`process.version`. The fields for the version and compiler of Go contain those of Python.
    """
    ours = process.version()
    machine = {"x86_64": "amd64", "aarch64": "arm64"}.get(platform.machine(), platform.machine())
    major, minor = kubernetes_version().split(".")
    return {
        "major": major,
        "minor": minor,
        "emulationMajor": major,
        "emulationMinor": minor,
        "gitVersion": f"v{major}.{minor}.0+quarterdeck.{ours.replace('+', '.')}",
        "gitCommit": ours.partition("+")[2],
        "gitTreeState": "archive",
        "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": f"python{platform.python_version()}",
        "compiler": platform.python_implementation().lower(),
        "platform": f"{platform.system().lower()}/{machine}",
    }


def versions(address: str) -> dict[str, Any]:
    """The answer to ``/api``. ``address`` is the address at which the client reached this server."""
    reached = [{"clientCIDR": "0.0.0.0/0", "serverAddress": address}]
    return {"kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": reached}


def _by_group(kinds: ServedKinds, extensions: Sequence[ExtensionApi]) -> dict[str, list[str]]:
    """The versions of each group, with the preferred version first. Those of extension servers follow our own."""
    found: dict[str, list[str]] = {}
    for group, version in map(_split, group_versions(kinds)):
        found[group] = sorted([*found.get(group, ()), version], key=version_order)
    for one in by_priority(extensions):
        if one.server.version not in found.setdefault(one.server.group, []):
            found[one.server.group].append(one.server.version)
    return found


def groups(kinds: ServedKinds, extensions: Sequence[ExtensionApi] = ()) -> dict[str, Any]:
    """The answer to ``/apis``."""
    found = [_group(name, versions) for name, versions in _by_group(kinds, extensions).items() if name]
    return {"kind": "APIGroupList", "apiVersion": "v1", "groups": found}


def group(kinds: ServedKinds, name: str, extensions: Sequence[ExtensionApi] = ()) -> dict[str, Any] | None:
    """The answer to a path such as ``/apis/apps``, or None if the group does not exist."""
    versions = _by_group(kinds, extensions).get(name)
    return {"kind": "APIGroup", "apiVersion": "v1", **_group(name, versions)} if versions else None


def _group(name: str, versions: Iterable[str]) -> dict[str, Any]:
    served = [{"groupVersion": f"{name}/{version}", "version": version} for version in versions]
    return {"name": name, "versions": served, "preferredVersion": served[0]}


def resources(kinds: ServedKinds, api_version: str) -> dict[str, Any]:
    """The answer to a path such as ``/api/v1`` or ``/apis/apps/v1``."""
    found: list[dict[str, Any]] = []
    for kind, verbs_of_kind in rows(kinds, api_version):
        row = {
            "name": kind.resource,
            "singularName": kind.singular or kind.kind.lower(),
            "namespaced": kind.namespaced,
            "kind": kind.kind,
            "verbs": list(verbs_of_kind),
        }
        if kind.short_names:
            row["shortNames"] = list(kind.short_names)
        if kind.categories:
            row["categories"] = list(kind.categories)
        if "watch" in verbs_of_kind:  # the other kinds are not stored
            row["storageVersionHash"] = _storage_version_hash(kind)
        found.append(row)
        for name, of, taken, verbs in subresources(kind):
            group, version = _split(of)
            found.append(
                {
                    "name": f"{kind.resource}/{name}",
                    "singularName": "",
                    "namespaced": kind.namespaced,
                    **({} if of == api_version else {"group": group, "version": version}),
                    "kind": taken,
                    "verbs": list(verbs),
                }
            )
    return {"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": api_version, "resources": found}


def _storage_version_hash(kind: Kind) -> str:
    """A value that changes with the version in which new objects are stored. Storage migrators watch it."""
    stored = kind.stored_kind or kind
    name = "/".join((*_split(stored.stored_version or stored.api_version), stored.kind))
    return base64.b64encode(hashlib.sha256(name.encode()).digest()[:8]).decode()


def aggregated(kinds: ServedKinds, extensions: Sequence[ExtensionApi] = (), *, core: bool) -> bytes:
    """The JSON of ``/api`` (with ``core``) or ``/apis`` for clients that request aggregated discovery."""
    theirs = {one.server.api_version: one for one in extensions}

    def entry(group: str, version: str) -> bytes:
        api_version = f"{group}/{version}" if group else version
        if api_version in theirs:
            return theirs[api_version].entry()
        shown = [_aggregated(kind, verbs) for kind, verbs in rows(kinds, api_version)]
        return json.dumps({"version": version, "freshness": "Current", "resources": shown}).encode()

    items = []
    for group, versions in _by_group(kinds, extensions).items():
        if bool(group) != core:
            metadata = json.dumps({"name": group} if group else {}).encode()
            entries = b",".join(entry(group, version) for version in versions)
            items.append(b'{"metadata":%b,"versions":[%b]}' % (metadata, entries))
    head = b'"kind":"APIGroupDiscoveryList","apiVersion":"apidiscovery.k8s.io/v2","metadata":{}'
    return b'{%b,"items":[%b]}' % (head, b",".join(items))


def _aggregated(kind: Kind, verbs: Iterable[str]) -> dict[str, Any]:
    row: dict[str, Any] = {
        "resource": kind.resource,
        "responseKind": {"group": "", "version": "", "kind": kind.kind},
        "scope": "Namespaced" if kind.namespaced else "Cluster",
        "singularResource": kind.singular or kind.kind.lower(),
        "verbs": list(verbs),
        "shortNames": list(kind.short_names),
        "categories": list(kind.categories),
        "subresources": [],
    }
    for name, of, taken, its_verbs in subresources(kind):
        group, version = _split(of)
        response = {**row["responseKind"], "kind": taken}
        if of != kind.api_version:
            response |= {"group": group, "version": version}
        row["subresources"].append({"subresource": name, "responseKind": response, "verbs": list(its_verbs)})
    return {name: value for name, value in row.items() if value}
