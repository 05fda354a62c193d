"""Runs Kubernetes' own end-to-end suite on Quarterdeck: ``make e2e``.

- ``selection``: which tests run, and which are known to fail.
- ``images``: the registry, with stand-ins for the suite's images.
- ``machines`` and ``boot.sh``: the isolated machines, and the cluster on them.
- ``suite``: runs the suite, and reads its results.
- ``faults``: kills or restarts replicas meanwhile.
- ``results``: the recorded runs, for the manual.
"""
