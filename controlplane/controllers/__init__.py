"""The controllers, which make the cluster match what users have declared. Start reading at ``base``, then at
``workloads.replicaset``.

``bundle`` lists the controllers that a manager runs, and ``manager`` runs them while the process may write. A module
``X`` does the I/O of a controller, and ``X_decide`` makes its decisions with pure functions.

* ``workloads``: Deployments, StatefulSets, DaemonSets, Jobs and their autoscalers
* ``network``: the endpoints and addresses of Services
* ``storage``, ``backups``: claims and volumes, and their backups
* ``nodes``: the health of nodes, and what happens to the pods of a dead one
* ``access``: service accounts, roles and certificates
* ``cluster``: what concerns objects of all kinds, such as garbage collection and quotas

Controllers share ``expectations`` (writes that the cache does not show yet), ``gathering`` and ``pacing`` (delayed
reconciles), ``cluster_time`` (the ages of timestamps), ``bulk_writes``, ``indexes``, ``ownership`` and
``workload_objects``.

A replica's options are in ``controller_choice`` (which controllers run) and ``autoscaler_settings``.
"""
