"""The replica's side of the nodes: their sessions, their objects, and calls to their agents.

Start with ``sessions``, which accepts the stream of each agent. ``node_session`` serves one of them.
``lineage`` refuses the agents of other clusters. ``reporter`` tells the leader about the sessions.

- The Node object: ``node_registration``, ``podcidr``, ``node_pressure`` and ``node_leases``.
- Pods: ``assignments`` sends them to the agent, and ``pod_status`` and ``reported_status`` store their statuses.
- Liveness: ``session_table`` has the leader's last contact with each node, ``observed_delays`` its patience, and
  ``metrics_sessions`` the metrics.
- Logs, commands and port forwarding: ``running`` finds the node, and ``agents`` calls it.
"""
