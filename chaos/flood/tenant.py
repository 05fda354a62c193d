"""The service accounts and objects that load generators use, and the means to create and remove such objects.

Everything that belongs together has the label :data:`OWNER_LABEL` with one value, by which :func:`remove` finds it.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final

from chaos.cluster.driver import ClusterDriver
from chaos.cluster.undo import FaultError
from chaos.flood.kube import KubeClient, RequestFailedError, kube_client
from controlplane.base.security.sharing import OWNER_ONLY_LABEL
from controlplane.transport.tls import client_context

__all__ = [
    "DAEMON", "KEY_PREFIX", "NOISY", "OWNER_LABEL", "RIVAL", "TENANT", "account_path", "administrator",
    "config_map_path", "create_namespace", "create_nodes", "create_tenant", "http_urls", "node_name", "remove",
    "selection", "token_of", "written_key",
]  # fmt: skip

OWNER_LABEL: Final = "chaos.quarterdeck.dev/owner"
#: The namespace, and its service accounts: that of floods, its opponent in a fight, and that of steady informers.
TENANT: Final = "chaos-tenant"
NOISY, RIVAL, DAEMON = "noisy", "rival", "daemon"
KEY_PREFIX: Final = b"/chaos/tenant/"
#: Writers share this number of ConfigMaps or keys.
_TARGETS: Final = 20
#: Pods are labelled with one of this number of shards, like the pods of as many nodes.
_SHARDS: Final = 100
_RBAC: Final = "/apis/rbac.authorization.k8s.io/v1"
_REMOVED_S: Final = 180.0
_POLL_S: Final = 0.1


def http_urls(driver: ClusterDriver) -> list[str]:
    """Return the URL of each replica's Kubernetes API."""
    return [f"{'https' if driver.spec.tls else 'http'}://{replica.metrics}" for replica in driver.spec.replicas]


@asynccontextmanager
async def administrator(driver: ClusterDriver) -> AsyncIterator[KubeClient]:
    """Connect to all replicas as the administrator. A failed request raises FaultError."""
    try:
        async with kube_client(
            http_urls(driver), client_context(driver.pki.admin) if driver.spec.tls else None
        ) as client:
            yield client
    except RequestFailedError as error:
        raise FaultError(str(error)) from error


def account_path(namespace: str, account: str) -> str:
    """Return the path of a service account."""
    return f"/api/v1/namespaces/{namespace}/serviceaccounts/{account}"


def config_map_path(number: int) -> str:
    """Return the path of the ConfigMap that a writer with this number changes."""
    return f"/api/v1/namespaces/{TENANT}/configmaps/target-{number % _TARGETS}"


def written_key(number: int) -> bytes:
    """Return the key that a writer with this number changes."""
    return KEY_PREFIX + b"target-%d" % (number % _TARGETS)


def selection(resource: str, shard: int | None = None) -> str:
    """Return the path and query of the tenant's objects of a resource: all of them, or the pods of one shard."""
    selector = f"{OWNER_LABEL}%3D{TENANT}" if shard is None else f"shard%3D{shard % _SHARDS}"
    return f"/api/v1/namespaces/{TENANT}/{resource}?labelSelector={selector}"


def node_name(number: int) -> str:
    """Return the name of a simulated node."""
    return f"chaos-node-{number}"


async def create_namespace(client: KubeClient, name: str, accounts: Sequence[str]) -> None:
    """Create a namespace whose service accounts may edit its objects and view those of the cluster. Remains of an
    earlier run are removed first."""
    await remove(client, name)
    await client.create("/api/v1/namespaces", [{"metadata": _metadata(name, name)}])
    inside = f"/namespaces/{name}"
    own = {OWNER_ONLY_LABEL: "true"}  # their tokens do not make a local cluster a shared one
    manifests = ({"metadata": _metadata(one, name, **own)} for one in accounts)
    await client.create(f"/api/v1{inside}/serviceaccounts", manifests)
    subjects = [{"kind": "ServiceAccount", "namespace": name, "name": account} for account in accounts]
    for path, role in ((f"{_RBAC}{inside}/rolebindings", "edit"), (f"{_RBAC}/clusterrolebindings", "view")):
        reference = {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role}
        await client.create(path, [{"metadata": _metadata(name, name), "subjects": subjects, "roleRef": reference}])


async def create_tenant(client: KubeClient, pods: int) -> None:
    """Create the tenant's namespace, with its accounts, its ConfigMaps, and pods of 2 KB that are never scheduled."""
    await create_namespace(client, TENANT, (NOISY, RIVAL, DAEMON))
    targets = ({"metadata": _metadata(f"target-{number}", TENANT)} for number in range(_TARGETS))
    await client.create(f"/api/v1/namespaces/{TENANT}/configmaps", targets)
    settings = [{"name": f"SETTING_{number}", "value": 40 * "v"} for number in range(20)]
    container = {"name": "idle", "image": "localhost/none", "env": settings}
    spec = {"schedulerName": "nobody", "serviceAccountName": DAEMON, "containers": [container]}
    idle = ({"metadata": _metadata(f"idle-{n}", TENANT, shard=str(n % _SHARDS)), "spec": spec} for n in range(pods))
    await client.create(f"/api/v1/namespaces/{TENANT}/pods", idle)


async def create_nodes(client: KubeClient, owner: str, count: int) -> None:
    """Create the Nodes of simulated agents. They are cordoned, because they run nothing. Their pod ranges are given,
    because a local cluster has only 255 of its own."""
    nodes = (
        {
            "metadata": _metadata(node_name(number), owner),
            "spec": {"unschedulable": True, "podCIDR": f"10.{number // 256}.{number % 256}.0/24"},
        }
        for number in range(count)
    )
    await client.create("/api/v1/nodes", nodes)


async def token_of(client: KubeClient, namespace: str, account: str) -> str:
    """Return a token of a service account, valid for a day."""
    request = {"spec": {"expirationSeconds": 86_400}}
    answer = await client.request("POST", f"{account_path(namespace, account)}/token", request)
    return str(json.loads(answer)["status"]["token"])


async def remove(client: KubeClient, owner: str, *, wait: bool = True) -> None:
    """Delete an owner's namespace, bindings and Nodes. This can be repeated.

    Raises:
        FaultError: the namespace still exists after three minutes.
    """
    query = {"labelSelector": f"{OWNER_LABEL}={owner}"}
    for path in (f"{_RBAC}/clusterrolebindings", "/api/v1/nodes"):
        await client.request("DELETE", path, query=query)
    for namespace in (await client.get("/api/v1/namespaces", **query))["items"]:  # they have no deletecollection
        if "deletionTimestamp" not in namespace["metadata"]:
            await client.request("DELETE", f"/api/v1/namespaces/{namespace['metadata']['name']}")
    try:
        async with asyncio.timeout(_REMOVED_S):
            while wait and (await client.get("/api/v1/namespaces", **query))["items"]:
                await asyncio.sleep(_POLL_S)
    except TimeoutError as error:
        raise FaultError(f"the namespace {owner} is not deleted after {_REMOVED_S:g} s; see: qd status") from error


def _metadata(name: str, owner: str, **labels: str) -> dict[str, Any]:
    return {"name": name, "labels": {OWNER_LABEL: owner, **labels}}
