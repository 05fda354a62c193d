"""Restores a namespace or single objects in a running cluster, through the ordinary API.

Start with ``plan``, which compares the saved objects with the cluster, and ``writer``, which carries out a plan.

- ``selection`` decides which objects come back, what they need, and in which order.
- ``manifests`` decides what is written for an object of each kind.
- ``undo`` saves what a plan replaces, and plans the way back.
- ``history`` reads the earlier states of this cluster from the place.
"""
