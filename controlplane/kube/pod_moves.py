"""The annotations by which ``qd rebalance``, the rebalancer, ReplicaSets and the scheduler move a pod.

A move is one additional pod of a ReplicaSet. It names the pod that it replaces, and the node on which it must run.
"""

from __future__ import annotations

from typing import Final

__all__ = ["ENABLED", "MOVES_TO", "REBALANCE", "RECORD", "REPLACES", "SETTINGS_NAMESPACE", "WITH_EMPTY_DIRS"]

#: The new pod has these annotations during its move. They name the old pod and the new node.
REPLACES: Final = "quarterdeck.dev/replaces"
MOVES_TO: Final = "quarterdeck.dev/moves-to"
#: Asks to spread the pods of a ReplicaSet once. On ``SETTINGS_NAMESPACE``, it turns the automatic mode on.
REBALANCE: Final = "quarterdeck.dev/rebalance"
SETTINGS_NAMESPACE: Final = "kube-system"
#: The values of ``REBALANCE``. The second also allows to move pods with ``emptyDir`` volumes.
ENABLED: Final = "on"
WITH_EMPTY_DIRS: Final = "delete-emptydir-data"
#: The recent moves and failures of a ReplicaSet, as JSON.
RECORD: Final = "quarterdeck.dev/rebalance-record"
