"""The manager process, which runs controllers, scheduler and cloud provider. Start with ``program``.

- ``program`` follows the orders of the replica: it stands by or works. ``__main__`` has its command line.
- ``standby`` keeps the caches filled between appointments, and catches up at the beginning of one.
- ``workers`` creates and runs the controllers and the scheduler; ``leases`` lets Kubernetes' own programs replace them.
- ``watchdog`` notices that the manager does no work.
- ``remote`` has the calls to the replica that the resource API lacks; ``alone`` runs a manager without a replica.

The replica's side is in ``replica``: ``appointment``, ``manager_process``, ``manager_link`` and ``changes``.
"""
