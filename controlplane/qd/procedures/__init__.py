"""The steps of the long commands. A procedure may print and ask, but has no options: ``cli`` and ``chaos`` call it.

Backup and recovery. ``controlplane.recovery`` has the formats, and the parts that replicas run::

    backups           sets up the backups, and asks the cluster for one
    snapshots         finds, saves and exports snapshots; ``save_snapshot`` downloads a plain one
    volumes           restores and moves the files of claims
    partial_restore   restores a namespace, a claim or single objects, and undoes that
    whole_restore     restores the whole state
    lost_majority     continues a cluster from a surviving replica

Others:

- A local cluster: ``bring_up``, with ``waiting``, ``rejoin`` and ``local_archive``.
- Users and machines: ``revocation`` ends their access, ``user_roles`` gives a user a role, and ``local_sharing``
  records the users of a local cluster.
- ``old_access`` asks the owner about access that an upgrade or a restore ends.
- ``eviction`` drains a node.
- ``address_checks`` tests a movable address before and after the cluster gets it.
"""
