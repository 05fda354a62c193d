"""Finds, saves and exports snapshots of the whole state.

``source`` provides the snapshot that a command reads, and ``place`` finds the backups and their keys. ``save`` stores a
new snapshot, and ``export`` writes the objects of one as manifests.
"""
