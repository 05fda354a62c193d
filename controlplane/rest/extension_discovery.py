"""The entries of extension API servers in discovery. This module does no I/O."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from controlplane.api.destinations import unavailable
from controlplane.api.extension_servers import ExtensionServer
from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.kube.encoding.documents import DocumentError, load_json

__all__ = ["ExtensionApi", "by_priority", "resources_text", "version_order", "with_schemas"]

_VERSION: Final = re.compile(r"v([0-9]{1,9})(?:(alpha|beta)([0-9]{1,9}))?")
_MATURITY: Final = {"": 0, "beta": 1, "alpha": 2}


@dataclass(frozen=True, slots=True)
class ExtensionApi:
    """The API of an extension server. ``resources`` is the result of :func:`resources_text`, or None if the server does
    not answer. ``has_schema`` tells whether the server has an OpenAPI v3 document."""

    server: ExtensionServer
    resources: bytes | None
    has_schema: bool

    def entry(self) -> bytes:
        """The JSON of this version in aggregated discovery. Clients report a stale version as failed."""
        freshness = b"Stale" if self.resources is None else b"Current"
        version = json.dumps(self.server.version).encode()
        return b'{"version":%b,"freshness":"%b","resources":%b}' % (version, freshness, self.resources or b"[]")


def with_schemas(index: Mapping[str, Any], apis: Iterable[ExtensionApi]) -> dict[str, Any]:
    """Add the documents of extension servers to the answer to ``/openapi/v3``."""
    paths = dict(index["paths"])
    for api in apis:
        path = f"apis/{api.server.api_version}"
        paths.pop(path, None)
        if api.has_schema:
            paths[path] = {"serverRelativeURL": f"/openapi/v3/{path}"}
    return {**index, "paths": paths}


def by_priority(apis: Iterable[ExtensionApi]) -> list[ExtensionApi]:
    """Sort APIs as Kubernetes does: by group, and within a group with the preferred version first. The priority of a
    group is the highest of its versions."""
    apis = list(apis)
    highest: dict[str, int] = {}
    for one in apis:
        highest[one.server.group] = max(highest.get(one.server.group, 0), one.server.group_priority)

    def order(api: ExtensionApi) -> tuple[Any, ...]:
        server = api.server
        return -highest[server.group], server.group, -server.version_priority, version_order(server.version)

    return sorted(apis, key=order)


def version_order(version: str) -> tuple[int, int, int, str]:
    """Order versions such as v2, v1, v2beta1, v1beta2, v1alpha1. Names of another form come last."""
    found = _VERSION.fullmatch(version)
    if found is None:
        return len(_MATURITY), 0, 0, version
    major, maturity, minor = found.groups("")
    return _MATURITY[maturity], -int(major), -int(minor or 0), version


def resources_text(document: bytes, server: ExtensionServer) -> bytes:
    """Convert a server's APIResourceList to the JSON of its resources in aggregated discovery.

    The result is text, because servers of custom metrics list thousands of resources. Every field is checked, because
    one value of a wrong type would make clients refuse the discovery of all groups.

    Raises:
        ApiError: the document is not a valid APIResourceList.
    """
    try:
        rows = _rows(load_json(document, []).get("resources") or (), server)
    except (AttributeError, DocumentError, TypeError) as error:
        raise unavailable(
            f"the answer to /apis/{server.api_version} is not a valid APIResourceList: {error}"
        ) from error
    texts = []
    for row, subresources in rows.values():
        let_others_run()
        texts.append(f'{json.dumps(row)[:-1]}, "subresources": [{", ".join(subresources)}]}}')
    return f"[{', '.join(texts)}]".encode()


def _rows(listed: Iterable[Any], server: ExtensionServer) -> dict[str, tuple[dict[str, Any], list[str]]]:
    """Each resource, with the JSON of its subresources. A resource that has only subresources has no kind."""
    rows: dict[str, tuple[dict[str, Any], list[str]]] = {}
    for one in listed:
        let_others_run()
        resource, _, subresource = _text(one, "name").partition("/")
        scope = "Namespaced" if one.get("namespaced") else "Cluster"
        bare = {"resource": resource, "scope": scope, "singularResource": "", "verbs": []}
        row, subresources = rows.setdefault(resource, (bare, []))
        group, version = _text(one, "group") or server.group, _text(one, "version") or server.version
        shown = {"responseKind": {"group": group, "version": version, "kind": _text(one, "kind")}}
        if subresource:
            subresources.append(json.dumps({"subresource": subresource, **shown, "verbs": _texts(one, "verbs")}))
        else:
            row |= {**shown, "scope": scope, "singularResource": _text(one, "singularName")}
            row |= {name: _texts(one, name) for name in ("verbs", "shortNames", "categories")}
    return rows


def _text(values: Mapping[str, Any], name: str) -> str:
    value = values.get(name) or ""
    if not isinstance(value, str):
        raise TypeError(f"{name} must be a string")
    return value


def _texts(values: Mapping[str, Any], name: str) -> list[str]:
    value = values.get(name) or []
    if not (isinstance(value, list) and all(isinstance(one, str) for one in value)):
        raise TypeError(f"{name} must be a list of strings")
    return value
