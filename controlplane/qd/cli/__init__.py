"""The commands of ``qd``: their options, help and output. Long sequences of steps are in ``qd.procedures``.

The result goes to standard output and can be piped. Progress and messages go to standard error. ``cli_common.options``
has the conventions of all commands, and ``docs/reference/exit-codes.md`` their exit codes.

Start with ``main``, which lists each command with its module. The other modules are no commands:

- Starting: ``lazy`` imports a command when it is used, and ``hidden_arguments`` hides secrets from ``ps``.
- The options before the sub-command: ``global_options`` reads them, ``global_rules`` has each command's rules, and
  ``global_check`` applies these. ``kubeconfig_check`` compares ``KUBECONFIG`` with the chosen cluster.
- Options that commands share: ``recovery_options`` and ``store_options``.
- Output: ``objects`` (``qd get``), ``deletion_notice`` (``qd delete``), ``live_status`` (``qd status --watch``),
  ``bundle`` (``qd doctor``) and ``prometheus_config`` (``qd prometheus``).
"""
