"""The lowest layer: parts that several packages need, and that know neither Raft nor Kubernetes' objects.

Start with ``errors``, ``clock``, ``rand`` and ``limits``, which nearly every module uses. ``failure_timings`` has
the times of all failure detectors, and ``patience`` the rule by which they grow while a party is slow.

- A process: ``process``, ``signals``, ``options``, ``controller_choice``, ``autoscaler_settings``, ``packages``,
  ``failpoints``, ``stderr_copy``, ``log_files``, ``capacity``; Linux: ``kernel``; other systems: ``system``.
- Earlier releases, and which of them may run beside this one: ``releases``.
- Sharing the event loop: ``cooperative``, ``gaps``, ``pacing``, ``rate``; finding slow steps:
  ``long_steps``, ``work_marks``; ending tasks: ``cancellation``; retries: ``backoff``.
- Ports and HTTP: ``listener``, ``paced_port``, ``paced_transport``, ``low_ports``, ``http``, ``https``,
  ``http_forwarding``, ``peer_watch``.
- Metrics: ``exposition``, ``plain_metrics``.
- Certificates: ``pki``, ``identity``, ``revocations``, ``key_loading``; two machines with one name: ``duplicates``.
- Whether a local cluster has other users than its owner: ``sharing``.
- The cluster of an agent's state directory: ``lineage``; a kubelet beside the agent: ``kubelet_files``.
- Data: ``encoding``, ``compression``, ``text``, ``times``, ``markup``, ``regex``, ``json_limits``,
  ``yaml_limits``, ``byte_limited_cache``.
- Files and other programs: ``directories``, ``private_files``, ``atomic_files``, ``preallocation``, ``programs``,
  ``presence``, ``whole_writes``, ``tether``, ``restic``.
- Users without root: ``user_namespaces``, ``subordinate_ids``, ``memory_links``.

Modules whose names end in "_helper" are small programs that run in their own process.
"""
