"""Container runtimes. ``base`` is their interface, ``cri`` uses containerd, and the rest is the default runtime.

- ``process``: the default runtime. Start reading here. ``runs`` and ``record`` are its state in memory and on the disk.
- Before a start: ``host_files`` (``image: host``), ``image_users``, ``capabilities``, ``seccomp``, ``stdio``,
  ``last_words``.
- A start: ``starting``, ``pod_namespaces``, ``mounts`` and ``helper_link`` talk to the program in ``helper``.
- Secrets stay off the disk: ``secret_memory``, ``environments``.
- Exit codes: ``keeper`` is the parent of containers, and ``keeper_link`` talks to it.
- Commands, probes and hooks: ``entering``, ``execute``.
- Networks: ``routed_networks``, ``pod_networks`` with ``network_helper``, ``pod_sockets``.
- Limits: ``run_limits``, ``control_groups``, ``priorities``, ``memory``, ``available_memory``.
- Output: ``logs``, ``log_times``, ``log_watcher``. ``pod_logs`` keeps the directories for log collectors.
- Linux: ``procs``, ``signals``.
"""
