"""The owner in ``qd chaos soak --machines --owner``, who slips during maintenance and then follows all advice.

Start with ``search``, which gives these trials to the search of ``chaos.run``. ``steps`` draws a history, and ``play``
plays it on the machines of ``site``. ``advice`` finds the commands in messages, ``credentials`` tries what was revoked,
and ``rules`` judges the record.

``restores`` plays the steps that change settings and restore, and ``installation`` judges them.
``python -m chaos.owner`` searches with only these steps.

With ``--break``, it searches for harmful advice instead. ``repairs`` breaks a cluster of ``breakable`` and follows the
advice, ``witness`` observes the cluster without ``qd``, and ``repair_rules`` judges the observations.

The load of other trials does not run here, because its checkers would call every restore a loss of writes.
"""
