"""The list of controllers that every manager runs."""

from __future__ import annotations

from controlplane.controllers.attribute_classes import AttributesClassProtection
from controlplane.controllers.cleanup import CertificateRequestSweeper, EventSweeper, PodSweeper
from controlplane.controllers.clusterroles import ClusterRoleAggregation
from controlplane.controllers.cronjob import CronJobController
from controlplane.controllers.custom_resources import CustomResourceCleanup
from controlplane.controllers.daemonset import DaemonSetController
from controlplane.controllers.deployment import DeploymentController
from controlplane.controllers.disruption import DisruptionController
from controlplane.controllers.endpoints import EndpointsController
from controlplane.controllers.endpointslice import EndpointSliceController
from controlplane.controllers.endpointslice_mirroring import EndpointSliceMirroring
from controlplane.controllers.ephemeral_volumes import EphemeralVolumes
from controlplane.controllers.gc import GarbageCollector
from controlplane.controllers.job import JobController
from controlplane.controllers.manager import ControllerFactory
from controlplane.controllers.namespace import NamespaceController
from controlplane.controllers.replicaset import ReplicaSetController
from controlplane.controllers.replication_controller import ReplicationControllers
from controlplane.controllers.resourcequota import ResourceQuotaController
from controlplane.controllers.serviceaccounts import DefaultServiceAccounts, TokenSecretController
from controlplane.controllers.statefulset import StatefulSetController
from controlplane.controllers.storage_migration import StorageMigrator
from controlplane.controllers.tainteviction import TaintEviction

__all__ = ["all_controllers"]


def all_controllers() -> list[ControllerFactory]:
    """All controllers that need only the environment. The node lifecycle controller also needs the session table, so
    the leading replica adds it itself."""
    return [
        DeploymentController,
        ReplicaSetController,
        ReplicationControllers,
        StatefulSetController,
        EphemeralVolumes,
        DaemonSetController,
        JobController,
        CronJobController,
        DisruptionController,
        ResourceQuotaController,
        AttributesClassProtection,
        EndpointSliceController,
        EndpointSliceMirroring,
        EndpointsController,
        NamespaceController,
        DefaultServiceAccounts,
        TokenSecretController,
        GarbageCollector,
        CustomResourceCleanup,
        StorageMigrator,
        ClusterRoleAggregation,
        TaintEviction,
        PodSweeper,
        EventSweeper,
        CertificateRequestSweeper,
    ]
