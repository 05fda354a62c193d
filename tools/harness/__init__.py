"""The code that end-to-end tests, drills and benchmarks share.

- ``writer`` writes during a fault, and reports gaps, failed writes and lost writes.
- ``waiting`` polls a condition with a time limit.
"""
