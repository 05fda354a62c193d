"""Kubernetes' vocabulary, which the server, clients, controllers and agents share. The modules do no I/O and read no
clock, except that ``encoding`` reads its schemas and settings files.

Start with ``kinds`` for the names of the kinds, and ``objects`` for keys and for the state of nodes and pods.

- Values: ``names``, ``labels``, ``selector_text``, ``quantity``, ``cron``, ``regex``, ``job_indexes``, ``conditions``.
- Rules that all kinds share: ``validation``. Callers and the attributes of their requests: ``users``.
- Pods and nodes: ``pod_amounts``, ``pod_states``, ``pod_mobility``, ``tolerations``, ``node_kinds``,
  ``node_selection``, ``agent_support``, ``protections``, ``sysctls``, ``pod_moves``.
- Other kinds: ``volumes``, ``ingresses``, ``ingress_annotations``, ``network_policies``, ``load_balancers``,
  ``movable_addresses``, ``api_service``, ``quota_usage``.
- Claims, volumes and storage classes together: ``storage_tables``.
- Backups: ``backups``, ``backup_health``, ``retention``, ``volume_groups``, ``volume_history``, ``volume_lineage``.
- The state of the pod network: ``network_condition``.
- Calls of the API and their errors: ``calls``, ``errors``, ``field_errors``, ``admission_plugins``.
- JSON, YAML, protobuf and schemas: ``encoding``.
"""
