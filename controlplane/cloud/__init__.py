"""The cloud-controller-manager, which connects a cluster with the cloud that provides its machines.

Start with ``provider``, the interface that each cloud must implement. ``local`` implements it for a single machine.
``manager`` has the controllers, which work with every provider. ``node_groups`` adds and removes machines, and
``leader`` runs the controllers in the leader.

This package depends only on ``controlplane.client``, and the layer contract in ``pyproject.toml`` enforces this. It can
run in the leader (``--cloud-provider``) or as a separate process (``python -m controlplane.cloud``).
"""
