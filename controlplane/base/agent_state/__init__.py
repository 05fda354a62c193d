"""The files of a node's agent that ``qd`` and the diagnosis also read.

``lineage`` names the agent's cluster, and ``volume_notes`` the claims and backups of its volumes. ``duplicates`` marks
a machine whose name another one uses. ``kubelet_files`` finds a kubelet beside the agent. ``own_files`` lists
the names that a removal takes.
"""
