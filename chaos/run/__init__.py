"""Runs experiments.

Start with ``runner``, which plays a whole run. ``play`` plays one trial step by step; ``trial`` has the state of a
trial. ``actions`` and ``probes`` are what experiments may call. ``observers`` watches the cluster during a run, and
``overload`` during a flood. ``display`` shows a run in the terminal, and ``progress`` shows it to another process.

``steady_state`` is checked before and after the faults, and ``manager_probes`` has the probes of controllers.
``replacements`` has the probe for the pods of a lost node. ``soak``
plays random faults for hours, and ``describe`` explains experiments without playing them. ``machines`` sets up
the test machines of an experiment, and has their probes. ``retarget`` adapts an experiment to a user's application.

``obstacles`` finds what makes an experiment impossible before any fault, and ``dry_run`` plans a trial without effect.

``search`` plays generated experiments on test machines, with the ``fleet_probes``.

``autoscaling`` sets the request rate of the autoscaled application, and waits for the cluster to follow it.

``app_probes`` has the probes of a user's application. ``providers`` runs the user's own activities, with
``http_provider``, ``commands`` and ``python_child``. ``promql`` asks a Prometheus.

``monitoring`` records the alerts and metrics of a temporary ``prometheus``, and ``alert_probes`` waits for them.

``interruption`` ends a run at a signal. ``watchdog`` outlives a killed runner, and then runs ``expiry``, which undoes
the runner's faults.

A run writes a history, which ``chaos.judge`` reads, and a ``journal`` in the format of Chaos Toolkit.
"""
