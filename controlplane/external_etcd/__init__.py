"""Runs the control plane on an existing etcd cluster, in place of Raft and the replicated store.

``replica.etcd_backend`` connects the parts. A request passes through these modules in order:

1. ``mirrored_kv`` answers reads and watches from the ``mirror``, a copy of the cluster's ``keys`` in memory.
2. ``kv`` sends writes in ``bursts``, and makes a repeated write take effect once. ``watch`` reads older history.
3. ``connection`` calls the members of etcd, with the addresses and credentials of ``config``. It uses a connection only
   after ``continuity`` has checked etcd's history, and adds an offset to all ``revisions``.

``group`` has the role of Raft: ``replicas`` lets the processes find and call one another, ``leadership`` elects one,
and ``survey`` follows the members of etcd. ``services`` answers ``qd``, and ``metrics`` measures the calls.
``old_replicas`` finds the processes of releases that are too old.
"""
