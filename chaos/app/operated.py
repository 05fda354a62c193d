"""Finds the parts of a running application that are not in its manifests, because an operator has created them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace

from chaos.app.manifests import Application, Manifest, items, key_of, name_of, namespace_of
from chaos.cluster.target import WorkloadName
from chaos.cluster.workloads import list_messages, workload_of
from controlplane.client import ApiClient, NotFoundError
from controlplane.client.http_client import HttpClient
from controlplane.kube.encoding.jsonpb import to_json
from controlplane.kube.encoding.values import at
from controlplane.kube.kinds import KindInfo
from controlplane.pb.k8s.core_v1_pb2 import Pod, Service
from controlplane.qd.cli_common.kinds import discover

__all__ = ["generated_workloads", "is_live", "path_of", "unready_resources", "with_generated"]


def is_live(pod: Pod) -> bool:
    """Report whether a pod has neither ended nor been deleted."""
    return pod.status.phase not in ("Succeeded", "Failed") and not pod.metadata.HasField("deletionTimestamp")


def generated_workloads(pods: Sequence[Pod], known: Collection[WorkloadName]) -> Counter[WorkloadName]:
    """Count the pods of each owner that is not ``known``. Pods that run to completion do not count."""
    owners = (workload_of(pod) for pod in pods if is_live(pod))
    return Counter(one for one in owners if one not in known and one.kind not in ("Pod", "Job"))


def path_of(manifest: Manifest, served: Collection[KindInfo]) -> str:
    """Return the path of an applied object in the HTTP API."""
    version = manifest["apiVersion"]
    info = next(one for one in served if (one.api_version, one.kind) == (version, manifest["kind"]))
    scope = f"namespaces/{namespace_of(manifest)}/" * info.namespaced
    return f"/{'apis' if '/' in version else 'api'}/{version}/{scope}{info.resource}/{name_of(manifest)}"


async def unready_resources(http: HttpClient, resources: Sequence[Manifest]) -> dict[str, str]:
    """Return the message of each custom resource whose condition ``Ready`` or ``Available`` is not true."""
    found, served = {}, await discover(http) if resources else ()
    for one in resources:
        with suppress(NotFoundError):  # an operator may delete a request that it has met
            for condition in items(await http.ask("GET", path_of(one, served)), "status", "conditions"):
                if at(condition, "type") in ("Ready", "Available") and at(condition, "status") != "True":
                    found[key_of(one)] = str(at(condition, "message") or at(condition, "reason"))
    return found


async def with_generated(client: ApiClient, application: Application, earlier: Collection[WorkloadName]) -> Application:
    """Add the generated workloads, their pods, and the Services of their namespaces. ``earlier`` are the workloads
    that ran before the application."""
    pods = (await client.list(Pod)).items
    generated = generated_workloads(pods, {*earlier, *application.workloads})
    namespaces, taken = {one.namespace for one in generated}, set(map(key_of, application.of_kind("Service")))
    services = [one for one in await list_messages(client, Service) if one.metadata.namespace in namespaces]
    found = (*services, *(pod for pod in pods if workload_of(pod) in generated))
    manifests = ({**to_json(one), "apiVersion": "v1", "kind": type(one).__name__} for one in found)
    added = [("the cluster", one) for one in manifests if key_of(one) not in taken]
    return replace(application, objects=(*application.objects, *added), generated=generated)
