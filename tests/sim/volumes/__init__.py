"""Checks the invariants of docs/operating/backup.md under random faults, in virtual time.

Real are the backup controller, the agents' job runner and fence, and the functions behind ``qd backup``. Simulated are
the API, the scheduler, the pods, the disks, and restic with the saver that drives it.

``world``      runs one seed; start reading here
``faults``     the random steps: failures, and maintenance
``user``       the random steps that restore, move, undo and rewind
``checks``     the invariants. They judge by the simulated files, not by the controller's records
``machine``    a machine with its disk, its agent and its pods
``place``      the place and restic
``gateway``    the backup gateway
``api``        the API, and caches that lag behind it
``manager``    runs the controller, and kills it between two writes
``clock``      virtual time
"""
