"""Sharing an event loop.

- ``cooperative`` runs background work in short slices, and ``gaps`` leaves iterations to other work between them.
- ``long_steps`` finds steps that take too long, and ``work_marks`` shows another process what a step works on.
- ``cancellation`` ends tasks without losing their cancellation.
"""
