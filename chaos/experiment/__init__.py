"""The definition of an experiment.

Start with ``file``, which reads and checks the file. ``schedule`` draws random faults from a seed, and ``slack`` adapts
an experiment to a busy machine. The experiments that come with the program are in ``chaos/experiments``.
"""
