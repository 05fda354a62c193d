"""The definition of an experiment.

Start with ``file``, which reads and checks the file. ``reader`` reads its plain values, and ``providers`` the user's
own requests, commands and functions. ``tolerance`` compares an answer with the expected one. ``schedule`` draws
random faults from a seed, ``slack`` adapts an experiment to a busy machine, and ``needs`` says when it needs a larger
one. ``generated`` draws whole experiments for test machines.
``runtime`` says when probes judge and rollbacks run. The experiments of the program are in ``chaos/experiments``.
"""
