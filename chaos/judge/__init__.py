"""Judges a recorded history. Only the file counts, so judging it again gives the same verdict.

``verdict`` is the entry point. ``checks`` has the rules for a whole history, and ``budgets`` the limits for each trial.
``observed`` and ``overload`` have rules for a trial. ``stalls`` doubts findings if the load itself stood still.
``targets`` has desired numbers, which do not influence the verdict.
"""
