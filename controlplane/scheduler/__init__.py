"""The scheduler: it assigns a node to every pending pod. Start with ``plugins``, which has all rules.

- ``scheduler`` follows the informers, takes pods from the ``queue``, and binds them. It tracks the ``lost_pods``.
- ``plan`` chooses the nodes for a batch of pods, by asking the ``plugins``. It avoids the ``moving_nodes``.
- ``table`` keeps the nodes and their pods; a ``snapshot`` of it consists of ``nodesets`` and ``resources``.
- ``claim_rules`` turns the claims of a pod into constraints; ``volumes`` applies them, and requests volumes.
- ``simulation`` applies all these rules to a copy of a cluster in which nodes and pods come and go.
  ``large_simulation`` does that faster for many trials on the same nodes.
- ``preemptor`` evicts the pods that ``preemption`` chooses.
- ``metrics`` has kube-scheduler's metrics.
"""
