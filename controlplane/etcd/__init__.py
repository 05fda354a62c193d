"""The etcd v3 API, on top of Raft and the store.

Start with ``kv``: it shows how a write becomes a log entry, and how a read waits for the quorum. ``service`` adds all
services to a server, and ``calls`` checks each call before it is served. ``patience`` decides which
writes wait for others.

- Services: ``kv``, ``watch``, ``lease``, ``auth``, ``cluster``, ``maintenance`` and ``locks``. ``gateway`` serves them
  as JSON.
- Watches: ``local_watch`` serves callers in this process, and ``streams`` has helpers for all streaming calls.
- Work in the background: ``lessor`` expires leases, ``compaction`` removes old history, ``history_limit`` limits its
  size, and ``integrity`` compares the states of the replicas.
- Whole states: ``database`` exports one in etcd's format, and ``restore`` replaces that of a running cluster.
- ``metrics`` has etcd's metrics.
"""
