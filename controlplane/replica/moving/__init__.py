"""Moves a running cluster between the built-in store and etcd, as a two-phase commit that etcd decides.

1. The ``coordinator``, which is the replica whose ``service`` was called, writes the move's id to etcd, with a lease.
2. Each replica, as a ``participant``, records the move in its data directory (``saved``), and refuses writes.
3. The coordinator copies the keys and the recent request ids, or lets each replica ``seed`` its built-in store. It
   compares the copies.
4. One transaction in etcd commits the move, but only while the id is still there.
5. Each participant reads the decision in etcd. After a commit, it switches. If the id is gone without a commit, the
   move can never commit, and it accepts writes again.

Invariant: the two stores never both acknowledge writes, and the store in use has every acknowledged write. This holds
whenever any process is killed. The old store's data is never deleted.

A move to the etcd in use only replaces the credentials. ``expiry`` says when that is due.
"""
