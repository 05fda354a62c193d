"""Connections between processes: gRPC for clients, links between replicas, and TLS for both.

- gRPC: start with ``server`` and ``channel``. ``h2`` is our own implementation of the server. Each call passes
  ``interceptors`` and ``authorization``; ``handlers`` finds the handler of a method.
- Replicas: start with ``peer``, which keeps a link to each other replica. ``peer_connection`` has its frames.
- ``builds`` asks any process for its build.
- ``socket_calls`` connects a replica with its manager process.
- ``ports`` accepts connections, and has the HTTP port of every process.
- ``tls`` loads and reloads certificates.
"""
