"""The agent's connection to the control plane. Start reading at ``session``.

``outbox`` keeps statuses until they are acknowledged, and ``connections`` finds a replica that answers.
``node_object`` creates the Node that the agent registers, and ``lineage`` remembers the node's cluster.
``replica_build`` checks the replica's release.
"""
