"""Restores and moves the files of claims, through orders that the backup controller carries out.

Start with ``claims``, which plans a restore and gives its orders. ``choice`` chooses the backups for it, and ``orders``
follows the work. ``move`` takes volumes to another machine. ``undo`` brings replaced files back, and ``accept`` gives
them up.
"""
