"""Check an eviction against the pod's PodDisruptionBudget, and take the disruption from it."""

from __future__ import annotations

import logging
from typing import Any

from controlplane.api.lifecycle import merge_status
from controlplane.api.ownership.managers import API_SERVER
from controlplane.api.ownership.recording import FieldWriter, record_update
from controlplane.api.registry import kind_of_resource
from controlplane.api.request import Request
from controlplane.api.rules.policy import guards, is_free, may_go_unready, take_disruption
from controlplane.api.stored.listing import list_page
from controlplane.api.stored.objects import ObjectStore
from controlplane.api.writes import Writes
from controlplane.base.errors import Code
from controlplane.kube.encoding.jsonpb import VALUES_MAX
from controlplane.kube.encoding.messages import as_message
from controlplane.kube.encoding.presence import leave_out_empty
from controlplane.kube.errors import ApiError
from controlplane.kube.objects import pod_is_ready
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = ["take_from_budget"]

log = logging.getLogger("quarterdeck.eviction")

_PODS = kind_of_resource("pods")
_BUDGETS = kind_of_resource("poddisruptionbudgets")


async def take_from_budget(
    store: ObjectStore,
    writes: Writes,
    request: Request,
    namespace: str,
    name: str,
    options: api_pb2.WriteOptions,
    now_s: int,
) -> str:
    """Take a disruption for the eviction of a pod from its budget, or refuse the eviction.

    Returns:
        The resource version that the pod must still have when it is deleted. It is set if the eviction is allowed only
        because the pod is pending or not ready, which may change. Empty: any version.

    Raises:
        ApiError: TooManyRequests: the budget allows no disruption now. InternalError: several budgets guard the pod.
    """
    if not namespace:
        return ""  # the deletion that follows refuses the request
    page = await list_page(store.kv, _BUDGETS, namespace)
    page.check(may_omit=False)  # an unreadable budget may guard this pod
    budgets = page.objects()
    found = await store.get(_PODS, namespace, name) if budgets else None
    if found is None:
        return ""  # the deletion that follows reports a missing pod
    pod: Pod = found.message()
    guarding = [one for one in map(_read, budgets) if one is not None and guards(one, pod)]
    if not guarding:
        return ""
    if is_free(pod):
        return pod.metadata.resourceVersion if pod.status.phase == "Pending" else ""
    if len(guarding) > 1:
        text = "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support."
        raise ApiError(Code.INTERNAL, text, http_code=500)
    if not pod_is_ready(pod) and may_go_unready(guarding[0]):
        return pod.metadata.resourceVersion

    def take(old: PodDisruptionBudget) -> Any:
        sent = as_message(old, PodDisruptionBudget)
        take_disruption(sent, name, now_s)
        leave_out_empty(sent.status, VALUES_MAX)
        new = merge_status(_BUDGETS, sent, old, request.warnings.warn)
        record_update(_BUDGETS, new, sent, old, FieldWriter(API_SERVER, now_s, "status"))
        return new

    target = _BUDGETS.new_object(namespace, guarding[0].metadata.name)
    await writes.modify(request, _BUDGETS, target, options, take, verb="status", subresource="status")
    return ""


def _read(obj: PodDisruptionBudget) -> PodDisruptionBudget | None:
    try:
        return as_message(obj, PodDisruptionBudget)
    except ValueError as error:  # a client wrote it directly to the store, not through the API
        log.warning("event=unusable_budget key=%s/%s reason=%s", obj.metadata.namespace, obj.metadata.name, error)
        return None
