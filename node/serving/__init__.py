"""The ports of the agent. Start reading at ``server``, the gRPC port for logs, ``exec`` and ``forward``.

``https`` serves the kubelet's ``pod_paths`` and ``usage_paths``, such as ``resource_metrics``, on the same port.
``image_server`` answers ``qd images`` on a local socket.
"""
