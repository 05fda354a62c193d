"""Sets up the backups of a cluster, and asks for them.

These procedures only write settings and requests (``kube.backups``), and follow the reports. Replicas and agents do the
work.

Start with ``enable``. ``requests`` asks for a backup or a trial restore, and ``progress`` reads the reports.
``location`` has the secret and the keys of the place, and continues the backups after a restore. ``adopt`` takes over
the backups of another cluster.
"""
