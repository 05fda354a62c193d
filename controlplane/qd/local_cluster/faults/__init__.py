"""The means by which experiments break a local cluster. ``chaos`` decides when to use them.

They are here because the cluster itself needs them, and the product must not need ``chaos``:

- ``relay`` and ``hosts`` give the processes links that can be cut (``qd local up --hosts``).
- ``clocks`` is read whenever a process starts, so that a wrong clock survives a restart.
- ``damage`` parses the files of ``controlplane.raft``, which ``chaos`` must not import.
- ``unhealed`` refuses a start while a fault is left.
"""
