"""The parts that all commands share. Start with ``common``, which has their settings and their handling of errors.

- Arguments: ``options`` has the conventions. ``candidates``, ``empty_values``, ``kinds``, ``manifests``,
  ``example_files`` and ``included_files`` read particular arguments.
- Finding the cluster: ``kubeconfig`` and ``folder_endpoints``. ``cluster_status`` asks it for its status, and ``reach``
  explains why no replica answers.
- Output: ``tables`` and ``rollout_state``. Every secret goes through ``secret_output``.
"""
