"""Backup and restore, including recovery after a majority of the replicas is lost.

Start with ``backups`` for saving, and with ``restore`` for restoring.

Saving, in a running replica::

    backups ─┬─ archiver    the log, continuously
             └─ saver       scheduled snapshots; `pruning` removes old ones
                    └────► repository (names, encryption) ► object_store

Getting a state back, from the command line::

    point_in_time           restores a state from backups to a plain snapshot file
         └─ snapshot_file   verifies and describes the file; `resources` reads its API objects
               └─ restore    loads the file into a running cluster, or founds a new one

A restore keeps the cluster's ``installation``: ``carry_over`` decides about it with ``installation_objects``, and
``installation_report`` describes the result. ``readability`` checks the encryption keys.

``objects`` restores single objects and namespaces through the API.

After the loss of a majority, ``lost_quorum`` rebuilds a cluster from a survivor, without a backup. ``quarantine`` keeps
a replica from starting if its state is not trusted.

``place`` and ``place_archive`` write to the place of ``qd backup enable``, and ``place_storage`` finds out what it
survives. ``backup_check`` verifies backups.
``lineage`` tells related clusters from unrelated ones, ``succession`` lets a restored cluster continue the backups, and
``bucket`` has the settings for S3.
``etcd_snapshot`` and ``bolt_file`` convert a snapshot of etcd. ``volume_catalog`` lists the backups of volumes, and
``gateway`` gives each agent access to those of its own volumes.

``recording`` notes the revision and the state hash after each log entry. ``delay`` is the wait between two attempts of
``archiver`` and ``backups``. ``config`` has the settings, and ``metrics`` the metrics. On etcd, ``mirror_log`` takes
the place of the log.
"""
