"""Chaos testing: injects faults into a running cluster, records the results that clients see, and judges the record.

::

    workload ──> history <── run (faults, what is seen)
                    │
                    └──> judge (checks, verdict) ──> report

The verdict is computed only from the ``history`` file, so it can be computed again (``qd chaos verify``). This package
uses only the client and the processes of a local cluster; it does not depend on the internals of a replica or an agent.
"""

import controlplane  # noqa: F401 - makes the old names of moved modules importable
