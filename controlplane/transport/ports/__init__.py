"""Listening ports, and the HTTP port that every process has.

- ``listener`` accepts connections. A port for clients is a ``paced_port``: each connection (``paced_transport``) reads
  only in the turns that ``pacing`` gives it, and ``slow_readers`` tells a slow client from a stalled one.
- ``http`` serves health checks and ``/metrics``, which ``exposition`` renders.
- For proxies: ``http_forwarding``, and ``peer_watch``, which ends requests to a dead machine.
"""
