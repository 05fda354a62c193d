"""Disaster drills: they destroy or damage data on purpose, restore them with one command, and compare the result with
the original data.

Start with ``__main__``, which runs the drills and prints a ``row`` for each.

- ``drills`` damage the control plane of a ``fleet``. A timed writer shows what was lost.
- ``data_drills`` damage a ``database`` and its volume, on the machines of a ``site``.
- ``beside`` compares the recovery with that of etcd.
"""
