"""The names that pods can resolve. Start reading at ``dns_server``, which answers from ``cluster_names``.

``pod_names`` writes the files that point a pod to this server.
"""
