"""The definition of an experiment.

Start with ``file``, which reads and checks the file. ``reader`` reads its plain values, and ``providers`` the user's
own requests, commands and functions. ``tolerance`` compares an answer with the expected one. ``schedule`` draws
random faults from a seed, ``slack`` adapts an experiment to a busy machine, and ``needs`` says when it needs a larger
one. ``generated`` draws whole experiments for test machines.
The experiments that come with the program are in ``chaos/experiments``.
"""
