"""The cloud-controller-manager, which connects a cluster with the cloud that provides its machines.

Start with ``provider``, the interface that each cloud must implement. ``local`` implements it for a single machine.
``manager`` and ``routes`` have the controllers, which work with every provider, and ``leader`` runs them in the leader.
``client`` names their calls of the API, and ``status`` is the ConfigMap with their state.

``scaler`` adds and removes the machines of node groups, and states its invariant. Its parts:

- ``view`` has the cached objects and the scheduler's simulation. ``scale_up`` and ``scale_down`` plan with it.
- ``templates`` predicts the Node of a new machine, and ``machines`` follows requested machines until they are ready.
- ``protection`` has the rules that keep a node, and ``node_marks`` the taints of a node that goes.

The package can run in the leader (``--cloud-provider``) or as a separate process (``python -m controlplane.cloud``).
"""
