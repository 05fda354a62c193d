"""The ``quarterdeck`` command, short form ``qd``, for people and scripts.

It accesses a cluster only through ``controlplane.client``, and the processes of this machine only through
``controlplane.local``. The result goes to standard output and can be piped. Progress and messages go to standard error.

``options`` has the conventions of all commands, and ``docs/reference/exit-codes.md`` their exit codes.

Start with ``main``, which lists the commands. Most commands have a module or a package with their name. ``common`` has
the settings and the error handling that all of them share.

The other modules support the commands:

- Arguments: ``lazy``, ``options``, ``candidates``, ``kinds``, ``manifests``, ``examples``, ``included_files``,
  ``restore_choices``, ``empty_values``.
- The options before the sub-command: ``global_options`` reads them, ``global_rules`` has each command's rules,
  and ``global_check`` applies these. ``kubeconfig`` finds the cluster if nothing else names one, and otherwise
  ``kubeconfig_check`` compares the two.
- Output: ``objects``, ``tables``, ``live_view``, ``live_status``; the reason why no replica answers: ``reach``.
- Local clusters: ``bring_up``, ``waiting``, ``local_restore``, ``local_settings``, ``rejoin``.
- Parts of one command: ``bundle`` (``qd doctor``), ``kubeadm`` (``qd token``), ``server_restore`` (``qd server``),
  ``address_checks`` (``qd address``), ``prometheus_config`` (``qd prometheus``),
  ``certs_revoke``, ``certs_roles`` and ``certs_rotate`` (``qd certs``).
"""
