"""How long to wait, and how often to try.

``default_timeouts`` has the times of all failure detectors, and ``patience`` the rule by which they grow while a party
is slow. ``backoff`` spaces retries, and ``rate`` is a token bucket. ``witnessed_time`` gives stored times an age
that no jump of the clock increases.
"""
