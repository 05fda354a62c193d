"""The test cluster: access to it, observation of it, and a record of its current faults.

Start with ``cluster``, whose object all faults and probes get. ``target`` names the application of a run: ``choice``
finds it from a user's options, ``addresses`` resolves its URLs, and ``workloads`` observes its pods. ``selectors``
turns the targets of faults into names. ``undo`` keeps the list of what must be undone, which is on disk before a fault
is injected. ``links`` and ``shaper`` break links, and ``cuts`` has the links that users cut themselves.
``proxies`` orders faults of Services. ``commands`` runs ``qd``, and ``saved`` reads how far the backups reach.

``observe`` reads the leader, the pods and the processes, and ``managers`` finds the manager processes. ``remote``
reaches a cluster on other machines through chaos agents. ``kubelet_machine`` is a test host for Kubernetes' kubelet.
``machines`` are test hosts that run ``qd server``, and can lose their link or their power. ``machine_cluster`` is
a temporary cluster on them, and ``machine_disks`` are disks that can fail.
"""
