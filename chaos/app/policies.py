"""Lets the clients of a run pass the application's NetworkPolicies, which still apply between its pods."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any, Final

from chaos.app.manifests import Application, items
from chaos.cluster.machine_cluster import CLIENT
from chaos.workload.application import manifest
from controlplane.base.clock import Clock, run_until_first
from controlplane.base.errors import QuarterdeckError
from controlplane.base.rand import Rand
from controlplane.client import ApiClient, Informer
from controlplane.kube.encoding.jsonpb import to_json
from controlplane.kube.network_policies import INGRESS_PEER, NETWORK_POLICIES, as_network_policy, directions_of
from controlplane.kube.node_kinds import HOST_IMAGE
from controlplane.pb.k8s.networking_v1_pb2 import NetworkPolicy

__all__ = ["admitting_clients", "for_local_cluster"]

log = logging.getLogger("quarterdeck.chaos")

_SUFFIX: Final = "-chaos-clients"
_RETRY_S: Final = 1.0
#: The Ingress, the clients' pods on test machines, and the programs of a local cluster's host, such as its replicas.
_CLIENTS: Final = (
    INGRESS_PEER,
    INGRESS_PEER | {"podSelector": {"matchLabels": {"app": CLIENT}}},
    {"ipBlock": {"cidr": "127.0.0.0/16"}},
)


@asynccontextmanager
async def admitting_clients(client: ApiClient, clock: Clock, rand: Rand) -> AsyncIterator[None]:
    """Give each policy that isolates pods a second one that admits the clients. Operators create policies at any time,
    so this lasts for the whole block."""
    policies = Informer(client, NETWORK_POLICIES, clock=clock, rand=rand)
    pending: asyncio.Queue[NetworkPolicy] = asyncio.Queue()
    policies.on_change(lambda _old, new: pending.put_nowait(as_network_policy(new)) if new is not None else None)

    async def admit() -> None:
        while True:
            policy = await pending.get()
            try:
                if (companion := _companion(policy)) is not None:
                    await client.apply(companion)
            except QuarterdeckError as error:  # a fault may have stopped the replicas
                log.debug("event=clients_not_admitted policy=%s reason=%r", policy.metadata.name, error)
                await clock.sleep(_RETRY_S)
                pending.put_nowait(policy)

    task = asyncio.create_task(run_until_first(policies.run(), admit()))
    try:
        yield
    finally:
        if not task.cancel():
            task.result()
        await asyncio.wait([task])


def for_local_cluster(parts: Sequence[Application], notes: list[str]) -> Sequence[Application]:
    """Remove the policies if they could keep pods from starting, and add a note."""
    specs = [spec for part in parts for spec in part.pod_specs]
    containers = [one for spec in specs for field in ("initContainers", "containers") for one in items(spec, field)]
    policies = [one for part in parts for one in part.of_kind("NetworkPolicy")]
    if not policies or all(one.get("image") != HOST_IMAGE for one in containers):
        return parts
    notes.append(f"The NetworkPolicies were left out, because a local cluster cannot filter `image: {HOST_IMAGE}`.")
    return [replace(part, objects=tuple(each for each in part.objects if each[1] not in policies)) for part in parts]


def _companion(policy: NetworkPolicy) -> dict[str, Any] | None:
    meta = policy.metadata
    if meta.name.endswith(_SUFFIX) or "Ingress" not in dict(directions_of(policy.spec)):
        return None
    spec = {"podSelector": to_json(policy.spec.podSelector), "ingress": [{"from": list(_CLIENTS)}]}
    made = manifest("NetworkPolicy", meta.name[:200].rstrip(".") + _SUFFIX, spec, meta.namespace)
    # Without the policy, its companion would isolate the pods from all but the clients.
    owner = {"apiVersion": made["apiVersion"], "kind": made["kind"], "name": meta.name, "uid": meta.uid}
    made["metadata"]["ownerReferences"] = [owner]
    return made
