"""Starts and finds programs on this machine. Machines, local clusters and tests share these parts.

The cluster of ``qd local up`` is in ``controlplane.qd.local_cluster``.

- ``processes`` starts detached processes by name, with the variables in ``environment`` and the compiled modules that
  ``native`` finds. A recorded pid is signalled only if the process has the recorded start time (``procfs``).
- ``pods`` finds the processes of a node's pods, and ``ports`` finds free ports.
- ``pki`` is the folder with a cluster's certificates.
- ``trial`` restores the newest backup on a temporary replica. A running replica starts it by its name, even after pip
  has installed the next release, so it must not move.
"""
