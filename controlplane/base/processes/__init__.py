"""The parts of every process, and starting other programs.

- This process: ``process`` has logging, the version and health checks. ``options`` parses settings, and ``signals``
  handles those that end it.
- ``stderr_copy`` lets a test read the errors of every process.
- Other programs: ``programs`` runs one from a task, ``tether`` ends it with this process, and ``packages`` finds the
  agent's package.
"""
