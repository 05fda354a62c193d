"""The ports of the agent. Start reading at ``server``, the gRPC port for logs, ``exec`` and ``forward``.

``https`` serves the kubelet's ``usage_paths``, such as ``resource_metrics``, on the same port. ``image_server`` answers
``qd images`` on a local socket.
"""
