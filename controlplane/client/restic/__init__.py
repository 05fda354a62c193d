"""Runs restic, which stores the files of volumes.

``command`` starts it, ``location`` tells it where the repository is, and ``watch`` follows its progress.
"""
