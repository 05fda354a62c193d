"""The objects that a new kube-apiserver has, except namespaces and those that the leader's controllers keep.

In ``roles.txt``, a line ``KIND [NAMESPACE/]NAME`` begins an object, and indented lines describe it. Lists have commas::

    VERBS GROUPS RESOURCES [NAMES]     a rule; the group ``core`` is the one without a name
    VERBS URLS                         a rule for other paths
    part-of ROLE, sum-of ROLE          aggregation
    role NAME                          the role of a binding, if it has another name than the binding
    User NAME, Group NAME, ServiceAccount NAMESPACE/NAME

``tests/integration/test_envtest_reference.py`` compares the result with a real kube-apiserver.
"""

from __future__ import annotations

import base64
import hashlib
import ipaddress
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from controlplane.api.kinds import ServedKinds
from controlplane.api.ownership.managers import API_SERVER
from controlplane.api.ownership.recording import FieldWriter, record_create
from controlplane.api.rules.rbac import GROUP
from controlplane.api.rules.scheduling import SYSTEM
from controlplane.api.stored import storage
from controlplane.api.stored.objects import ObjectStore, kv_errors, put_op
from controlplane.base.limits import TXN_OPS_MAX
from controlplane.base.rand import Rand, new_uuid
from controlplane.kube.encoding.jsonpb import time_text
from controlplane.kube.encoding.unstructured import from_values
from controlplane.pb.etcd.rpc_pb2 import RangeRequest

__all__ = ["create_first_objects"]

_AGGREGATE: Final = f"{GROUP}/aggregate-to-"
Manifest = dict[str, Any]


async def create_first_objects(store: ObjectStore, service_cidr: str, *, now_s: int, rand: Rand) -> None:
    """Create the missing objects. Raises ApiError.

    The objects go to the store in few transactions and without defaults or validation, because a test waits for them.
    """
    kinds, missing = ServedKinds(), {}
    owners: dict[tuple[str, ...], Any] = {}  # objects with the same fields have the same managedFields
    for manifest in (*_roles_and_bindings(), *_others(service_cidr, now_s, rand)):
        kind, meta = kinds.of_manifest(manifest["apiVersion"], manifest["kind"]), manifest["metadata"]
        key = storage.storage_key(kind, meta.get("namespace", ""), meta["name"])
        with kv_errors():
            if (await store.kv.range(RangeRequest(key=key, keys_only=True, serializable=True))).kvs:
                continue
        made = from_values(manifest, kind.api_version, kind.kind, kind.message)
        made.metadata.uid, made.metadata.creationTimestamp.seconds = new_uuid(rand), now_s
        if kind.has_generation:
            made.metadata.generation = 1
        shape = (kind.kind, *manifest, *meta.get("labels", ()))
        if shape in owners:
            made.metadata.managedFields.extend(owners[shape])
        else:
            record_create(kind, made, FieldWriter(API_SERVER, now_s))
            owners[shape] = made.metadata.managedFields
        missing[key] = storage.encode(kind, made)[0]
    keys = list(missing)
    for start in range(0, len(keys), TXN_OPS_MAX):
        await store.commit({}, [put_op(key, missing[key]) for key in keys[start : start + TXN_OPS_MAX]])


def _manifest(api_version: str, kind: str, name: str, **metadata: Any) -> Manifest:
    return {"apiVersion": api_version, "kind": kind, "metadata": {**_named(name), **metadata}}


def _named(text: str) -> dict[str, str]:
    namespace, _, name = text.rpartition("/")
    return {"namespace": namespace, "name": name} if namespace else {"name": name}


def _roles_and_bindings() -> list[Manifest]:
    found: list[Manifest] = []
    for line in Path(__file__).with_name("roles.txt").read_text(encoding="utf-8").splitlines():
        if line.startswith(" "):
            _describe(found[-1], line.split())
        elif not line.startswith("#"):
            kind, name = line.split()
            labels = {"kubernetes.io/bootstrapping": "rbac-defaults"}
            annotations = {"rbac.authorization.kubernetes.io/autoupdate": "true"}
            found.append(made := _manifest(f"{GROUP}/v1", kind, name, labels=labels, annotations=annotations))
            if kind.endswith("Binding"):
                made["roleRef"] = {
                    "apiGroup": GROUP,
                    "kind": kind.removesuffix("Binding"),
                    "name": _named(name)["name"],
                }
    return found


def _describe(made: Manifest, words: list[str]) -> None:
    match words:
        case ["part-of", role]:
            made["metadata"]["labels"][_AGGREGATE + role] = "true"
        case ["sum-of", role]:
            made["aggregationRule"] = {"clusterRoleSelectors": [{"matchLabels": {_AGGREGATE + role: "true"}}]}
        case ["role", name]:
            made["roleRef"]["name"] = name
        case ["ServiceAccount", name]:
            made.setdefault("subjects", []).append({"kind": "ServiceAccount", **_named(name)})
        case ["User" | "Group" as kind, name]:
            made.setdefault("subjects", []).append({"apiGroup": GROUP, "kind": kind, "name": name})
        case _:
            fields = ("nonResourceURLs",) if len(words) == 2 else ("apiGroups", "resources", "resourceNames")
            rule = {field: word.split(",") for field, word in zip(("verbs", *fields), words, strict=False)}
            if "apiGroups" in rule:
                rule["apiGroups"] = ["" if group == "core" else group for group in rule["apiGroups"]]
            made.setdefault("rules", []).append(rule)


def _others(service_cidr: str, now_s: int, rand: Rand) -> Iterator[Manifest]:
    for name, value in SYSTEM.items():
        yield {
            **_manifest("scheduling.k8s.io/v1", "PriorityClass", name),
            "value": value,
            "preemptionPolicy": "PreemptLowerPriority",
        }
    tracking = _manifest("v1", "ConfigMap", "kube-system/kube-apiserver-legacy-service-account-token-tracking")
    yield {**tracking, "data": {"since": time_text(now_s).partition("T")[0]}}
    ready = {"type": "Ready", "status": "True", "reason": "", "message": "", "lastTransitionTime": time_text(now_s)}
    cidr = _manifest("networking.k8s.io/v1", "ServiceCIDR", "kubernetes")
    yield {**cidr, "spec": {"cidrs": [service_cidr]}, "status": {"conditions": [ready]}}
    labels = {"ipaddress.kubernetes.io/ip-family": "IPv4", "ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io"}
    address = _manifest("networking.k8s.io/v1", "IPAddress", str(ipaddress.IPv4Network(service_cidr)[1]), labels=labels)
    yield {**address, "spec": {"parentRef": {"resource": "services", "namespace": "default", "name": "kubernetes"}}}
    yield _identity_lease(socket.gethostname(), now_s, rand)


def _identity_lease(host: str, now_s: int, rand: Rand) -> Manifest:
    """Return the Lease by which an API server announces itself. Its name is a hash of the machine's name."""
    hashed = b"".join(len(part).to_bytes(2, "big") + part for part in (host.encode(), b"kube-apiserver"))
    name = "apiserver-" + base64.b32encode(hashlib.sha256(hashed).digest()[:16]).decode().rstrip("=").lower()
    labels = {"apiserver.kubernetes.io/identity": "kube-apiserver", "kubernetes.io/hostname": host}
    renewed = time_text(now_s).replace("Z", ".000000Z")
    spec = {"holderIdentity": f"{name}_{new_uuid(rand)}", "leaseDurationSeconds": 3_600, "renewTime": renewed}
    return {**_manifest("coordination.k8s.io/v1", "Lease", f"kube-system/{name}", labels=labels), "spec": spec}
