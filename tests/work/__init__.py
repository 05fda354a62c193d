"""Counts the work of common operations, in units that do not depend on the machine (`make counts`).

``__main__`` is the command. ``operations`` sends the requests, through ``http2``, to three real replicas. ``machine``
runs them one at a time in virtual time, so that every run is the same, and ``meter`` counts inside each of them.
``record`` compares the counts with ``recorded.json``, and ``test_counts`` fails if they differ.
"""
