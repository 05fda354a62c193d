"""Raft consensus: a replicated log on disk, whose committed entries are applied to a state machine.

Other packages use the interface in ``types``. To learn how it works, start with ``core``: it has the state of a replica
as a step function without I/O. ``replica`` runs these steps with real disks, links and time. The files in
``tests/unit/raft/transcripts`` show the protocol message by message.

- The parts of the core: ``proposals`` holds the writes, ``reads`` holds the reads, and ``member_changes`` checks a
  change of members.
- The parts of the replica: ``ready_loop``, ``member_directory``, ``member_requests`` and ``snapshot_tasks``.
- The protocol: ``engine`` combines pysyncobj's Raft object (``library``) with our ``elections``, ``replication`` and
  ``membership``.
- Durable state: ``storage`` recovers it from the write-ahead ``log`` and the ``snapshots``, which use the ``disk``.
  ``reserve`` keeps space for the log on a disk that others fill. ``first_epochs`` exposes a member that lost its log.
- ``snapshot_transfer`` creates snapshots, and sends them to followers that lag behind the log.
- ``spacing`` makes the entries of a busy leader fewer and larger.
- ``timeout_stretching`` stretches all timeouts while a voter is slow.
- ``config`` has the settings, and ``metrics`` the metrics.
"""
