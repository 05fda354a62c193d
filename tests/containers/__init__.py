"""Observations that a container can make, with containerd as the judge of the default runtime.

- ``observations``: what a container sees from inside, with containerd's answers. Start reading here.
- ``actions``: what needs a client, too: commands, terminals, signals and exit codes.
- ``differences``: the answers that may differ, each with its row in ``docs/reference/runtimes.md``.
- ``system_calls.c``: the program with which ``test_seccomp`` compares filters.
- ``setups``: the four clusters that are compared, and their image.

``pytest tests/containers`` runs everything (as root). CI leaves out the tests with the marker ``long``.
"""
