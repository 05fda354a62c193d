"""Spreads the pods of Deployments over the nodes, for ``qd rebalance`` and its automatic mode.

Start with ``controller``, which states the invariant and moves one pod at a time. ``plan`` chooses the moves by the
scheduler's rules, also for ``--dry-run`` and ``qd status``. ``record`` limits how often a ReplicaSet is changed.
``controlplane.kube.pod_moves`` has the annotations.
"""
