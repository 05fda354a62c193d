"""Formats of data.

- Bytes: ``encoding`` for writes, and ``compression``.
- From users: ``text``, ``times`` for durations and times, and ``json_limits``.
- For users: ``wording`` for messages, ``markup`` for HTML and XML, and ``junit`` for reports to CI systems.
"""
