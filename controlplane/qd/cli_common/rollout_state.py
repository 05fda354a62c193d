"""Describes how far the rollout of a Deployment is."""

from __future__ import annotations

from controlplane.base.errors import QuarterdeckError
from controlplane.pb.k8s.apps_v1_pb2 import Deployment

__all__ = ["RolloutError", "rollout_state"]


class RolloutError(QuarterdeckError):
    """A rollout failed."""


def rollout_state(deployment: Deployment) -> tuple[str, bool]:
    """Return a description of a rollout's state, in kubectl's words, and whether the rollout is complete.

    Raises:
        RolloutError: the rollout will not complete by itself, because its progress deadline has passed.
    """
    name, status, wanted = deployment.metadata.name, deployment.status, deployment.spec.replicas
    if status.observedGeneration < deployment.metadata.generation:
        return "Waiting for deployment spec update to be observed...", False
    for condition in status.conditions:
        if condition.type == "Progressing" and condition.reason == "ProgressDeadlineExceeded":
            raise RolloutError(f'deployment "{name}" exceeded its progress deadline')
    head = f'Waiting for deployment "{name}" rollout to finish: '
    if status.updatedReplicas < wanted:
        return f"{head}{status.updatedReplicas} out of {wanted} new replicas have been updated...", False
    if status.replicas > status.updatedReplicas:
        old = status.replicas - status.updatedReplicas
        return f"{head}{old} old replicas are pending termination...", False
    if status.availableReplicas < status.updatedReplicas:
        have = status.availableReplicas
        return f"{head}{have} of {status.updatedReplicas} updated replicas are available...", False
    return f'deployment "{name}" successfully rolled out', True
