"""The replicated state machine: a key-value store with etcd's revisions, transactions, leases, watches and users.

The store is deterministic: it does no I/O, and uses no clock and no random numbers. So replicas that apply the same log
have the same state, which they check by comparing hashes.

Start with ``store``, which applies log entries and serves reads. The API uses the protocol in ``kv``.

- Keys: ``keyspace`` has their versions, ``txn`` reads and writes them, and ``pin`` keeps old versions for a reader.
- Other state: ``leases``, ``auth``, and ``applied_log`` with the replies to recent requests and the hash.
- ``watch`` follows the history of events, and ``snapshot`` saves and restores the whole state.
- ``key_classes`` says which of the product's own keys a restore rewinds, and ``restores`` counts the restores.
- ``errors`` has etcd's errors, and ``wire`` a faster encoding of the most frequent messages.
"""
