"""The controllers that create and delete pods. Start reading at ``replicaset``, the simplest one.

They share ``pod_control``, which writes pods, and ``revisions``, which keeps the history of templates.
``podautoscaler`` and ``disruption`` work on any kind that has a scale (``scales``).

- Other kinds: ``deployment``, ``statefulset`` with ``statefulset_claims``, ``daemonset``, ``job``, ``cronjob``,
  ``replication_controller``.
- ``readiness`` measures how long pods have been ready. ``spread_decide`` keeps a shrinking workload spread.
- ``lost_pods_decide`` replaces the pods of a silent node, and takes them back when it returns.
- The autoscaler finds pods with ``podautoscaler_selectors``, reads their metrics with ``podautoscaler_metrics`` and
  ``podautoscaler_usage``, and hands ``podautoscaler_history`` to the next leader.
"""
