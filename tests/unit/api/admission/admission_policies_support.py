"""Helpers that ``test_admission_policies`` shares with other test files."""

from __future__ import annotations

from typing import Any

from controlplane.base.clock import SystemClock
from controlplane.base.rand import SeededRand
from controlplane.client.inprocess import InProcessClient
from controlplane.client.shared import SharedInformers
from controlplane.kube.errors import ApiError
from controlplane.replica.webhooks import WebhookConfigurations
from tests.unit.api.support import Cluster

Json = dict[str, Any]
VERSION = "admissionregistration.k8s.io/v1"
MAPS = {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE", "UPDATE"], "resources": ["configmaps"]}


def policy(*validations: str | Json, rules: list[Json] | None = None, **spec: Any) -> Json:
    said = [{"expression": one} if isinstance(one, str) else one for one in validations]
    constraints = {"resourceRules": [MAPS] if rules is None else rules}
    return {
        "apiVersion": VERSION,
        "kind": "ValidatingAdmissionPolicy",
        "metadata": {"name": "p"},
        "spec": {"matchConstraints": constraints, "validations": said, **spec},
    }


def binding(action: str = "Deny", name: str = "b", **spec: Any) -> Json:
    return {
        "apiVersion": VERSION,
        "kind": "ValidatingAdmissionPolicyBinding",
        "metadata": {"name": name},
        "spec": {"policyName": "p", "validationActions": [action], **spec},
    }


def config_map(name: str = "c", labels: Json | None = None, **data: str) -> Json:
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": labels or {}}, "data": data}


async def bound(cluster: Cluster, *manifests: Json) -> None:
    """Store the manifests, then start a replica. The replica reads them before its first write."""
    for manifest in manifests:
        await cluster.apply(manifest)
    clock, rand = SystemClock(), SeededRand("policies")
    client = InProcessClient(cluster.api, clock=clock, rand=rand)
    WebhookConfigurations(cluster.api.admission, client, SharedInformers(client, clock=clock, rand=rand))


async def refused(cluster: Cluster, obj: Json) -> str:
    """Return the reason for refusing the object, or an empty string if it was written."""
    try:
        await cluster.apply(obj)
    except ApiError as error:
        return error.message
    return ""
