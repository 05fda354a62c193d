"""Chaos testing: injects faults into a running cluster, records the results that clients see, and judges the record.

::

    workload ──> history <── run (faults, what is seen)
                    │
                    └──> judge (checks, verdict) ──> report

The verdict is computed only from the ``history`` file, so it can be computed again (``qd verify``). This package
uses only the client and the processes of a local cluster; it does not depend on the internals of a replica or an agent.

Start with ``cli``, and then ``run``. ``experiment`` reads what a run does, ``faults`` has what it can inject into the
``cluster``, and ``flood`` the load generators. ``agent`` injects faults on other machines, and ``ctk`` offers them to
Chaos Toolkit. ``app`` is the command ``qd chaos app``, and ``causes`` explains why an application did not pass a trial.
``parameters`` declares the values that faults, actions and probes accept.
``owner`` adds an owner's maintenance to the search for faults.

``demo`` chooses the experiments of the demo. ``console`` is the command ``qd console``, and ``releases`` unpacks
earlier releases for rolling upgrades. ``tracebacks`` finds the bugs that logs show. The tools ``relay``, ``clocks`` and
``damage`` are in ``controlplane.qd.local_cluster.faults``, whose map gives the reasons.
"""
