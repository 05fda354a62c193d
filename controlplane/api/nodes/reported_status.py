"""Adapt the status that an agent reports to the rules for pod statuses. This module does no I/O and reads no clock.

A refused report would also lose everything else in it, such as the readiness of other containers or the end of the pod.
"""

from __future__ import annotations

from controlplane.api.rules.core.pod_status import may_run_again
from controlplane.kube.objects import MIRROR_ANNOTATION, pod_is_finished
from controlplane.pb.k8s.core_v1_pb2 import Pod, PodStatus

__all__ = ["make_acceptable"]


def make_acceptable(status: PodStatus, stored: Pod) -> None:
    """Change the parts of a reported status that the API would refuse for the stored pod, or that would revive it."""
    # A static pod may run again, because only its file decides that.
    if (
        status.phase != stored.status.phase
        and pod_is_finished(stored)
        and MIRROR_ANNOTATION not in stored.metadata.annotations
    ):
        final = stored.status
        status.MergeFrom(PodStatus(phase=final.phase, reason=final.reason or None, message=final.message or None))
    _keep_final_states(status, stored)


def _keep_final_states(status: PodStatus, stored: Pod) -> None:
    """Let containers that have ended for good stay terminated. An agent reports them as waiting if it has lost its
    records, or if the container runtime has removed them."""
    spec, before = stored.spec, stored.status
    for reported, earlier, containers in (
        (status.initContainerStatuses, before.initContainerStatuses, spec.initContainers),
        (status.containerStatuses, before.containerStatuses, spec.containers),
        (status.ephemeralContainerStatuses, before.ephemeralContainerStatuses, ()),
    ):
        ended = {one.name: one for one in earlier if one.state.HasField("terminated")}
        if not ended:
            continue
        by_name = {one.name: one for one in containers}
        for one in reported:
            if one.name not in ended or one.state.HasField("terminated"):
                continue
            exit_code = ended[one.name].state.terminated.exitCode
            if one.name not in by_name or not may_run_again(by_name[one.name], spec, exit_code):
                one.CopyFrom(ended[one.name])
