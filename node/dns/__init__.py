"""The names that pods can resolve. Start reading at ``dns_server``, which answers from ``cluster_names``.

``pod_names`` writes the files that point a pod to this server. ``dns_message`` reads and writes messages, and
``socket_handover`` keeps the port open while an agent is replaced.
"""
