"""Runs experiments.

``runner`` plays a whole run, and ``play`` one trial step by step; ``trial`` has the state of a trial. ``actions`` and
``probes`` are what experiments may call. ``observers`` watches the cluster during a run, and ``overload`` during a
flood. ``display`` shows a run in the terminal, and ``progress`` shows it to another process.

A run writes a history, which ``judge`` reads.
"""
