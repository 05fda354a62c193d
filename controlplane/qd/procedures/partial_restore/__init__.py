"""Restores a part of the state into the running cluster, through the ordinary API.

- ``from_backups``: a namespace or a claim with its volumes, for ``qd backup restore``. ``namespaces`` finds the state.
- ``from_snapshot``: a namespace or single objects, for ``qd snapshot restore``.
- ``from_manifests``: an export, for ``qd snapshot import``.

The first two write inside ``undoable``, which records what they replace, and ``undo`` takes them back.
``controlplane.recovery.objects`` plans and writes the objects.
"""
