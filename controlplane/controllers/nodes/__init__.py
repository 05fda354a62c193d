"""The controllers of nodes. Start reading at ``nodelifecycle``, which judges nodes that have an agent.

``kubelet_lifecycle`` judges all other nodes by their Leases, and ``tainteviction`` deletes the pods of tainted nodes.
``node_writes`` queues the writes of ``nodelifecycle``. ``pod_readiness`` marks the pods of dead agents as not ready.
``one_copy`` marks the pods whose successors must wait for their end.

``node_leases`` reads and renews Leases, ``agent_status`` posts the status of agents, and ``node_ipam`` assigns the
address ranges of pods. ``nodelifecycle_metrics`` has the metrics.
"""
