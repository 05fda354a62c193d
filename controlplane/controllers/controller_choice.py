"""The names of controllers in kube-controller-manager, and the choice of the controllers that run."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Self

from controlplane.base.errors import ConfigError

__all__ = ["KUBERNETES_NAMES", "ControllerChoice"]

#: Maps our names, which appear in metrics and logs, to Kubernetes' names. Controllers that are not listed do work that
#: a kube-apiserver does itself. They always run.
KUBERNETES_NAMES: Final = {
    "attachdetach": "persistentvolume-attach-detach-controller",
    "clusterrole-aggregation": "clusterrole-aggregation-controller",
    "cronjob": "cronjob-controller",
    "csrapproving": "certificatesigningrequest-approving-controller",
    "csrsigning": "certificatesigningrequest-signing-controller",
    "daemonset": "daemonset-controller",
    "deployment": "deployment-controller",
    "disruption": "disruption-controller",
    "endpoints": "endpoints-controller",
    "endpointslice": "endpointslice-controller",
    "endpointslicemirroring": "endpointslice-mirroring-controller",
    "ephemeral-volume": "ephemeral-volume-controller",
    "garbagecollector": "garbage-collector-controller",
    "job": "job-controller",
    "kubeletlifecycle": "node-lifecycle-controller",
    "namespace": "namespace-controller",
    "namespace-extensions": "namespace-controller",
    "nodeipam": "node-ipam-controller",
    "nodelifecycle": "node-lifecycle-controller",
    "onecopy": "node-lifecycle-controller",
    "persistentvolume": "persistentvolume-binder-controller",
    "podautoscaler": "horizontal-pod-autoscaler-controller",
    "podcertificaterequestcleaner": "podcertificaterequest-cleaner-controller",
    "podgc": "pod-garbage-collector-controller",
    "podreadiness": "node-lifecycle-controller",
    "replicaset": "replicaset-controller",
    "replicationcontroller": "replicationcontroller-controller",
    "resourcequota": "resourcequota-controller",
    "root-ca-cert-publisher": "root-ca-certificate-publisher-controller",
    "service-lb": "service-lb-controller",
    "serviceaccount": "serviceaccount-controller",
    "serviceaccount-token": "serviceaccount-token-controller",
    "statefulset": "statefulset-controller",
    "storageversionmigrator": "storage-version-migrator-controller",
    "tainteviction": "taint-eviction-controller",
    "validatingadmissionpolicy-status": "validatingadmissionpolicy-status-controller",
    "volumeattributesclass-protection": "volumeattributesclass-protection-controller",
}


@dataclass(frozen=True, slots=True)
class ControllerChoice:
    """The controllers that run, in the format of kube-controller-manager's flag ``--controllers``: ``*`` for all,
    ``NAME`` to include a controller, ``-NAME`` to exclude it."""

    names: tuple[str, ...] = ("*",)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse the flag's value. Raises ConfigError if a controller does not exist."""
        names = tuple(name for part in text.split(",") if (name := part.strip()))
        known = {"*", *KUBERNETES_NAMES.values()}
        for name in names:
            if name.removeprefix("-") not in known:
                raise ConfigError(f"--controllers: there is no {name!r}; there are {', '.join(sorted(known))}")
        return cls(names)

    def includes(self, name: str) -> bool:
        """Return whether a controller runs, given our name for it."""
        kubernetes_name = KUBERNETES_NAMES.get(name)
        if kubernetes_name is None or kubernetes_name in self.names:
            return True
        return f"-{kubernetes_name}" not in self.names and "*" in self.names
