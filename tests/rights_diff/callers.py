"""Gives one server the objects and roles of the comparison, and connects to it as each caller."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import yaml

from controlplane.base.security import identity
from controlplane.local.pki import Pki
from tests.api_diff.servers import Server, SetUpError
from tests.api_diff.values import Object

RBAC: Final = "/apis/rbac.authorization.k8s.io/v1"
#: Over HTTP, an agent and a kubelet are the same caller.
NODE: Final = "node"
_DEFINITION: Final = {
    "metadata": {"name": "widgets.example.com"},
    "spec": {
        "group": "example.com", "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [{
            "name": "v1", "served": True, "storage": True, "subresources": {"status": {}},
            "schema": {"openAPIV3Schema": {"type": "object"}},
        }],
    },
}  # fmt: skip
_BOOTSTRAP_TOKEN: Final = {"token-id": "abcdef", "token-secret": 16 * "a", "usage-bootstrap-authentication": "true"}


def _create(server: Server, url: str, obj: Object) -> Object:
    if not (answer := server.send("POST", url, obj)).accepted:
        raise SetUpError(f"{server.url} refuses POST {url}: {answer}")
    return answer.body


def create_objects(server: Server) -> str:
    """Create the objects that the probes name, and return the uid of the node n1."""
    server.wait_for(f"{RBAC}/clusterrolebindings/system:discovery")
    server.wait_for("/api/v1/namespaces/kube-node-lease")
    _create(server, "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", _DEFINITION)
    _create(server, "/api/v1/namespaces", {"metadata": {"name": "team"}})
    for namespace in ("team", "kube-system", "kube-node-lease"):  # no controller creates them
        server.send("POST", f"/api/v1/namespaces/{namespace}/serviceaccounts", {"metadata": {"name": "default"}})
    text = Path(__file__).with_name("objects.yaml").read_text()
    for obj in (obj for node in ("n1", "n2") for obj in yaml.safe_load(text.replace("NODE", node))):
        root = f"/apis/{obj['apiVersion']}" if "/" in obj["apiVersion"] else "/api/v1"
        place = f"/namespaces/{obj['metadata']['namespace']}" if "namespace" in obj["metadata"] else ""
        _create(server, f"{root}{place}/{obj['kind'].lower()}s", obj)
    server.wait_for("/apis/example.com/v1/widgets")
    server.wait_for("/apis/example.com/v1")
    return str(server.send("GET", "/api/v1/nodes/n1").body["metadata"]["uid"])


def aggregate_roles(server: Server) -> None:
    """Fill the roles view, edit and admin, as kube-controller-manager would."""
    for name in ("view", "edit", "admin"):
        role = server.wait_for(f"{RBAC}/clusterroles/{name}").body
        selector = f"rbac.authorization.k8s.io/aggregate-to-{name}=true"
        parts = server.send("GET", f"{RBAC}/clusterroles", labelSelector=selector).body["items"]
        role["rules"] = [rule for part in parts for rule in part["rules"]]
        if not (answer := server.send("PUT", f"{RBAC}/clusterroles/{name}", role)).accepted:
            raise SetUpError(f"the role {name} was not filled: {answer}")


def connect_all(server: Server, pki: Pki, roles: Sequence[str]) -> Iterator[tuple[str, Server]]:
    """Yield the name and a client of each caller. ``pki`` is the authority that the server trusts."""

    def client(user: Object) -> Server:
        config = yaml.safe_load(server.kubeconfig.read_text())
        config["users"][0]["user"] = user
        (path := pki.folder / "caller.yaml").write_text(yaml.safe_dump(config))
        return Server(path)

    def holder(who: identity.Identity, *names: str) -> Server:
        path = pki.issue(who, names).path
        return client({"client-certificate": str(path), "client-key": str(path.with_suffix(".key"))})

    def bound(role: str, url: str, kind: str = "ClusterRole") -> Server:
        name = f"user-{next(numbers)}"
        binding = {"roleRef": {"kind": kind, "name": role}, "subjects": [{"kind": "User", "name": name}]}
        _create(server, url, {"metadata": {"name": name}, **binding})
        return holder(identity.user(name, [identity.LIMITED]))

    numbers = iter(range(1_000))
    token = _create(server, "/api/v1/namespaces/team/serviceaccounts/n2/token", {"spec": {}})["status"]["token"]
    secret = {"metadata": {"name": "bootstrap-token-abcdef"}, "type": "bootstrap.kubernetes.io/token"}
    _create(server, "/api/v1/namespaces/kube-system/secrets", {**secret, "stringData": _BOOTSTRAP_TOKEN})
    yield "anonymous", client({})
    yield "no role", holder(identity.user("nobody"))
    yield "service account", client({"token": token})
    yield "bootstrap token", client({"token": "{token-id}.{token-secret}".format_map(_BOOTSTRAP_TOKEN)})
    yield NODE, holder(identity.node("n1"), "n1")
    for role in roles:
        yield role, bound(role, f"{RBAC}/clusterrolebindings")
    for role in ("view", "edit", "admin", "cluster-admin"):
        yield f"{role} in team", bound(role, f"{RBAC}/namespaces/team/rolebindings")
    reader = "extension-apiserver-authentication-reader"
    yield reader, bound(reader, f"{RBAC}/namespaces/kube-system/rolebindings", "Role")
