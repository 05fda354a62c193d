"""The code that end-to-end tests, drills and benchmarks share.

- ``cluster`` is the interface to a local cluster: its members, its leader, faults, and waiting until it serves.
- ``writer`` writes during a fault, and reports gaps, failed writes and lost writes.
- ``logs`` collects the logs of all processes, to search them for tracebacks.
- ``waiting`` polls a condition with a time limit.
- ``h2client`` is the gRPC client of the benchmarks, which needs no task for a call.
"""
