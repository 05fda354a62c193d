"""Judges a recorded history. Only the file counts, so judging it again gives the same verdict.

Start with ``verdict``. ``checks`` has the rules for a whole history, and ``budgets`` the limits for each trial.
``autoscaling``, ``observed``, ``overload``, ``paths`` and ``urls`` have rules for a trial. ``stalls`` doubts findings
if the load itself stood still. ``targets`` has desired numbers, which do not influence the verdict.

``availability`` measures gaps and failures, and ``claims`` checks that faults hit at the claimed moment.
``objects`` has the recorded state of an application, and ``replacements`` checks that its pods find a node.
``fleet`` has the rules of the search on test machines. ``plain_history`` reads the histories of other systems.
``alerts`` and ``metrics`` judge what Prometheus has told operators. ``restores`` finds the outcome of failed restores.
"""
