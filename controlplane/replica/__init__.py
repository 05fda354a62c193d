"""One replica as a process: it connects Raft, the store and the APIs, and starts the manager.

Start with ``app``, which runs a replica from its start to its end. ``supervision`` restarts it after disk errors.
``config`` has its settings.

- The store: ``backend`` is the built-in store, and ``etcd_backend`` an external etcd. ``moving`` changes from one to
  the other, and ``archive`` backs either up. ``etcd_installation`` keeps the settings through a restore of etcd.
  ``member`` finds this replica's identity, and ``slow_leader`` hands leadership over if a follower is much faster.
- The start: ``refounding`` keeps replicas without data from founding an empty cluster. ``pending_connections`` holds
  early clients, and ``leader_tasks`` has the parts that are loaded late.
- ``encryption_keys`` stops a replica that lacks keys which its data needs. ``own_keys`` encrypts the signing keys.
- The end: ``draining`` sends clients away, and ``quick_exit`` lets peers notice a kill at once.
- ``freshness`` ends the watches of a replica that may be behind; ``stream_guard`` registers those of gRPC.
- ``view_service`` sends each node its view.
- ``leadership`` runs the work of the leader for each term.
- Stored objects that configure the API: ``custom_kinds``, ``webhooks``, ``flow_schemas``, ``presence``.
- ``revoked_names`` follows the revocations in the store.
- Other servers: ``forwarding``, ``api_replicas``.
- Managers: ``manager_process``, ``remote_managers``, ``manager_link``, ``appointment``, ``standby_metrics``.
  ``changes`` feeds standby managers. Objects that make managers fail: ``quarantine_decide``, ``quarantined_objects``.
- Reports: ``diagnosis``, ``backup_status``, ``object_counts``, ``scrape_targets``, ``timeline``, ``peer_metrics``.
- ``stand_in`` has the differences of a replica that replaces kube-apiserver in a test.
"""
