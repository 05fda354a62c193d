"""Finds the problems of a cluster, each with its cause and remedy.

``qd status`` and the console call ``cluster.diagnose``. Replicas run the same rules on what they know, and export the
result as the metric ``quarterdeck_problems`` for the alert rules (``controlplane.replica.diagnosis``).

================  ================================================================================
module            content
================  ================================================================================
``finding``       one problem; start here
``cluster``       all rules together
``replicas``      problems in the statuses of the replicas
``readings``      problems that a replica finds in its own metrics
``workload``      problems of nodes and pods
``founding``      nodes that belong to another cluster
``ingresses``     Ingresses whose access rules nobody enforces
``refused_pods``  workloads whose pods default Pod Security refuses
``symptoms``      why a replica or an agent is silent
``cloud``         a cloud provider that fails
``published``     problems that other programs store in the cluster, such as a missing API address
``backups``       the state of the backups, and their problems
``data_at_risk``  what a disaster would lose now
``timeline``      what has happened in the last 30 days
================  ================================================================================

The modules from ``ingresses`` on read the cluster. The others are pure.
"""
