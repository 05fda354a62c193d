"""The list of controllers that every manager runs."""

from __future__ import annotations

from controlplane.controllers.access.clusterroles import ClusterRoleAggregation
from controlplane.controllers.access.serviceaccounts import DefaultServiceAccounts, TokenSecretController
from controlplane.controllers.cluster.cleanup import CertificateRequestSweeper, EventSweeper, PodSweeper
from controlplane.controllers.cluster.custom_resources import CustomResourceCleanup
from controlplane.controllers.cluster.gc import GarbageCollector
from controlplane.controllers.cluster.namespace import NamespaceController
from controlplane.controllers.cluster.policy_status import PolicyStatus
from controlplane.controllers.cluster.resourcequota import ResourceQuotaController
from controlplane.controllers.cluster.storage_migration import StorageMigrator
from controlplane.controllers.manager import ControllerFactory
from controlplane.controllers.network.endpoints import EndpointsController
from controlplane.controllers.network.endpointslice import EndpointSliceController
from controlplane.controllers.network.endpointslice_mirroring import EndpointSliceMirroring
from controlplane.controllers.nodes.one_copy import OneCopyMarks
from controlplane.controllers.nodes.pod_readiness import PodReadiness
from controlplane.controllers.nodes.tainteviction import TaintEviction
from controlplane.controllers.storage.attachments import AttachDetachController
from controlplane.controllers.storage.attribute_classes import AttributesClassProtection
from controlplane.controllers.storage.ephemeral_volumes import EphemeralVolumes
from controlplane.controllers.workloads.cronjob import CronJobController
from controlplane.controllers.workloads.daemonset import DaemonSetController
from controlplane.controllers.workloads.deployment import DeploymentController
from controlplane.controllers.workloads.disruption import DisruptionController
from controlplane.controllers.workloads.job import JobController
from controlplane.controllers.workloads.replicaset import ReplicaSetController
from controlplane.controllers.workloads.replication_controller import ReplicationControllers
from controlplane.controllers.workloads.statefulset import StatefulSetController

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
        AttachDetachController,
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
        PolicyStatus,
        ClusterRoleAggregation,
        TaintEviction,
        PodReadiness,
        OneCopyMarks,
        PodSweeper,
        EventSweeper,
        CertificateRequestSweeper,
    ]
