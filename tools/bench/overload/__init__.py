"""The overload experiment: a control plane with little processor time must become calm again after a trigger.

`make overload` runs ``__main__``, and `make bench` runs ``case``. Both use ``trials``, which fills a cluster, chooses
its quota and applies the triggers. ``planes`` starts our control plane or that of Kubernetes, ``quotas`` limits it,
``troubles`` observes it, and ``verdict`` judges the trials.
"""
