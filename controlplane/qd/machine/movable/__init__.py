"""Keeps each movable address on one machine of the cluster, with or without a majority.

The machines of a network agree on the holder directly, with Ethernet frames, because Raft cannot decide without a
majority. In a partition, each part therefore has a holder. That loses no data: an address only forwards connections.

Start with ``election``, which decides without I/O. ``frames`` has its messages and sockets, and ``kernel`` adds and
removes an address. ``keeper`` runs them in a thread, and ``standing`` finds out how fit this machine is. ``stored``
keeps the list of addresses in the cluster. ``abandoned`` recognises a holder whose processes were killed.
"""
