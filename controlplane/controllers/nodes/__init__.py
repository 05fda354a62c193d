"""The controllers of nodes. Start reading at ``nodelifecycle``, which judges nodes that have an agent.

``kubelet_lifecycle`` judges all other nodes by their Leases, and ``tainteviction`` deletes the pods of tainted nodes.
"""
