"""The test cluster: access to it, observation of it, and a record of its current faults.

Start with ``cluster``, whose object all faults and probes get, and ``driver``, the interface that operates a cluster.
``local`` implements it for a local cluster, ``remote`` for a cluster that is reached through chaos agents, and
``machine_cluster`` for a temporary cluster on test machines.

``target`` names the application of a run: ``choice`` finds it from a user's options, ``addresses`` resolves its URLs,
and ``workloads`` observes its pods. ``selectors`` turns the targets of faults into names. ``undo`` keeps the list of
what must be undone, which is on disk before a fault is injected. ``damage_notes`` does so for damaged files.

``links`` and ``shaper`` break links, and ``cuts`` has the links that users cut themselves. ``proxies`` orders faults of
Services. ``cpu_groups`` and ``memory_hogs`` make processor time and memory scarce. ``commands`` runs ``qd``, and
``saved`` reads how far the backups reach. ``observe`` reads the leader, the pods and the processes, and ``managers``
finds the manager processes.

``machines`` are test hosts that run ``qd server``, and can lose their link or their power. ``machine_disks`` are disks
that can fail. ``kubelet_machine`` is a test host for Kubernetes' kubelet.
"""
