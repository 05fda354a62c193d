"""Runs the control plane on an existing etcd cluster, in place of Raft and the replicated store.

:mod:`kv` makes sure that a repeated write takes effect once. :mod:`leadership` elects the process that may write.
:mod:`replicas` lets the processes find and call one another.

Start with ``backend``, which connects these parts. ``connection`` calls the members of etcd, ``config`` has their
addresses and credentials, and ``metrics`` measures the calls.
"""
