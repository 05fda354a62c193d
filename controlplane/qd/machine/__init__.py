"""Runs one machine of a cluster that spans several machines. ``qd server`` founds a cluster, and ``qd join`` adds a
machine to it.

The settings and data of a machine are in one folder (``settings``). Its replica and its agent are separate processes
(``running``). A new machine shows a token (``tokens``) to a machine that has a replica (``join_server``), and receives
what it needs to start (``newcomer``). ``life`` combines these parts, and ``upkeep`` has the periodic work.

- The first start: ``founding``, ``refounding``, ``restored``, ``saved_keys``, ``requirements``, ``cluster_settings``,
  ``names``, ``etcd_access``.
- A running machine: ``cluster``, ``discovery``, ``routes``, ``backups``, ``contexts``, ``api_address``,
  ``address_watch``, ``agent_restart``, ``movable``.
- Certificates and tokens: ``own_certificates``, ``rotation``, ``succession``, ``revoking``, ``kubeadm``; the join
  server's side: ``issuer``, ``requests``.
- Changing settings: ``flags``, ``trial``.
- systemd: ``unit``, ``leftovers``.
- Maintenance runs under ``maintenance_lock``, with the clients in ``admin``:
  ``upgrade`` and ``upgrade_steps``, ``rotation_steps``, ``move_steps``, ``restore_steps``, ``removal``,
  ``reconfigure``. They check ``status``, ``programs`` and ``volumes``.
- Leaving and returning: ``uninstall``, ``own_files``, ``cleanup``, ``removed``, ``rejoin``, ``lost_machines``,
  ``hardware``.
"""
