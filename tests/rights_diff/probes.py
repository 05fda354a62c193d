"""The requests with which a caller's rights are measured. None of them changes an object."""

from __future__ import annotations

import base64
import copy
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Final

import yaml
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.api_diff.servers import DRY_RUN, JSON, MERGE_PATCH, Request, Server
from tests.api_diff.values import Object

#: Paths of kube-apiserver and of a replica that name no resource. The discovery of each group is added.
_URLS: Final = (
    "/", "/.well-known/openid-configuration", "/api", "/api/", "/apis", "/apis/", "/apis/none.example.com",
    "/apis/none.example.com/v1", "/configz", "/debug/api_priority_and_fairness/dump_priority_levels",
    "/debug/api_priority_and_fairness/dump_queues", "/debug/api_priority_and_fairness/dump_requests", "/debug/flags/v",
    "/debug/pprof/", "/flagz", "/health", "/healthz", "/healthz/store", "/livez", "/livez/store", "/logs/", "/metrics",
    "/metrics/slis", "/openapi", "/openapi/v2", "/openapi/v3", "/openapi/v3/apis/example.com/v1", "/openid/v1/jwks",
    "/prometheus/nodes", "/prometheus/replicas", "/readyz", "/readyz/leader", "/statusz", "/version", "/version/",
)  # fmt: skip
_ETCD_URLS: Final = (
    "/v3/auth/status", "/v3/auth/user/list", "/v3/cluster/member/list", "/v3/kv/range", "/v3/lease/leases",
    "/v3/maintenance/alarm", "/v3/maintenance/hash", "/v3/maintenance/status",
)  # fmt: skip
_STREAMS: Final = ("attach", "exec", "portforward")


@dataclass(frozen=True)
class Probe:
    """A request. With ``is_valid``, only its success counts as allowed; otherwise every answer that is no refusal."""

    title: str
    request: Request
    is_valid: bool = False


def served(server: Server) -> list[tuple[str, Object]]:
    """Return the root path and the discovery entry of each resource and subresource."""
    groups = server.send("GET", "/apis").body["groups"]
    roots = ["/api/v1", *(f"/apis/{one['groupVersion']}" for group in groups for one in group["versions"])]
    return [(root, resource) for root in roots for resource in server.send("GET", root).body["resources"]]


def of_urls(resources: Sequence[tuple[str, Object]]) -> Iterator[Probe]:
    roots = {path for root, _ in resources for path in (root, root.rpartition("/")[0])}
    for method, url in (*product(("GET", "POST"), sorted({*_URLS, *roots})), *product(("POST",), _ETCD_URLS)):
        yield Probe(f"{method} {url}", Request(method, url, {} if method == "POST" else None))


def of_resources(
    resources: Sequence[tuple[str, Object]], namespaces: Sequence[str], names: Sequence[str]
) -> Iterator[Probe]:
    """Yield each verb on each resource and subresource, whether discovery lists the verb or not."""
    for root, resource in resources:
        plural, _, part = resource["name"].partition("/")
        if resource["namespaced"] and not part:
            yield from _reads(f"{root}/{plural}")
        for namespace in namespaces if resource["namespaced"] else ("",):
            collection = f"{root}/namespaces/{namespace}/{plural}" if namespace else f"{root}/{plural}"
            if not part:
                yield from _reads(collection)
                yield _probe("DELETE", collection, labelSelector="matches=nothing")
            for name in (*names, *namespaces) if plural == "namespaces" else names:
                body, url = _body(root, resource, namespace, name), f"{collection}/{name}/{part}".rstrip("/")
                query = {"command": "true", "stdout": "true", "ports": "80"} if part in _STREAMS else {}
                yield _probe("GET", url, **query)
                yield _probe("POST", url if part else collection, body, f" {name}", **query)
                yield _probe("PUT", url, body)
                yield _probe("PATCH", url, {})
                yield _probe("DELETE", url)


def _reads(collection: str) -> Iterator[Probe]:
    yield _probe("GET", collection)
    rest = re.sub(r"^/api(s/[^/]+)?/[^/]+/", "", collection)
    # With this form of a watch, the client does not wait for the end of the body.
    yield _probe("GET", f"{collection.removesuffix(rest)}watch/{rest}")
    if collection.endswith(("/pods", "/resourceslices", "/podcertificaterequests")):
        yield from (
            _probe("GET", collection, None, f" on {n}", fieldSelector=f"spec.nodeName={n}") for n in ("n1", "n2")
        )


def _probe(method: str, url: str, body: Object | None = None, note: str = "", **query: str) -> Probe:
    dry = {} if method == "GET" else DRY_RUN
    request = Request(method, url, body, MERGE_PATCH if method == "PATCH" else JSON, {**query, **dry})
    return Probe(f"{method} {url}{note}", request)


def _body(root: str, resource: Object, namespace: str, name: str) -> Object:
    version = root.removeprefix("/apis/").removeprefix("/api/")
    if resource.get("version"):
        version = f"{resource.get('group', '')}/{resource['version']}".lstrip("/")
    body: Object = {"apiVersion": version, "kind": resource["kind"], "metadata": {"name": name, "namespace": namespace}}
    return body | ({"target": {"kind": "Node", "name": "n1"}} if resource["kind"] == "Binding" else {})


def of_node(node_uid: str) -> Iterator[Probe]:
    """Yield valid writes of the node n1, for which the content decides."""
    text = Path(__file__).with_name("node_writes.yaml").read_text().replace("CSR_OF_N2", _signing_request("n2"))
    pods = {title: ("POST", "/api/v1/namespaces/team/pods", pod) for title, pod in _mirror_pods(node_uid)}
    for title, (method, url, body) in (yaml.safe_load(text) | pods).items():
        yield Probe(f"writes {title}", _probe(method, url, body).request, is_valid=True)


def _mirror_pods(node_uid: str) -> Iterator[tuple[str, Object]]:
    owner = {"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": node_uid, "controller": True}
    meta = {"name": "a", "annotations": {"kubernetes.io/config.mirror": "a"}, "ownerReferences": [owner]}
    pod = {"metadata": meta, "spec": {"nodeName": "n1", "containers": [{"name": "main", "image": "none"}]}}

    def volume(**source: object) -> tuple[str, str, object]:
        return "spec", "volumes", [{"name": "a", **source}]

    changes = {
        "as it should be": ("spec", "nodeName", "n1"),
        "on another node": ("spec", "nodeName", "n2"),
        "without the annotation": ("metadata", "annotations", {}),
        "without an owner": ("metadata", "ownerReferences", []),
        "without a controller": ("metadata", "ownerReferences", [owner | {"controller": False}]),
        "of another Node": ("metadata", "ownerReferences", [owner | {"name": "n2"}]),
        "of another uid": ("metadata", "ownerReferences", [owner | {"uid": "a"}]),
        "that blocks its Node": ("metadata", "ownerReferences", [owner | {"blockOwnerDeletion": True}]),
        "with an account": ("spec", "serviceAccountName", "n2"),
        "with a pull secret": ("spec", "imagePullSecrets", [{"name": "n2"}]),
        "with a device": ("spec", "resourceClaims", [{"name": "a", "resourceClaimName": "a"}]),
        "with a Secret": volume(secret={"secretName": "n2"}),
        "with a ConfigMap": volume(configMap={"name": "n2"}),
        "with a claim": volume(persistentVolumeClaim={"claimName": "n2"}),
        "with a CSI volume": volume(csi={"driver": "example.com"}),
        "with a trust bundle": volume(projected={"sources": [{"clusterTrustBundle": {"name": "a", "path": "a"}}]}),
    }
    for title, (part, field, value) in changes.items():
        changed: Object = copy.deepcopy(pod)
        changed[part][field] = value
        yield f"a mirror pod {title}", changed


def _signing_request(node: str) -> str:
    subject = x509.Name.from_rfc4514_string(f"CN=system:node:{node},O=system:nodes")
    request = x509.CertificateSigningRequestBuilder(subject).sign(
        ec.generate_private_key(ec.SECP256R1()), hashes.SHA256()
    )
    return base64.b64encode(request.public_bytes(serialization.Encoding.PEM)).decode()
