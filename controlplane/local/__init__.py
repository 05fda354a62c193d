"""Runs a whole cluster on this machine. Every replica and every agent is a process of its own, and all state is in one
folder.

The folder is `.quarterdeck/` by default, and nothing outside of it is written. A recorded pid is signalled only if the
process has the recorded start time. A second ``up`` finds the running processes instead of starting more.

Start with ``cluster``. ``spec`` has its names and addresses, and ``programs`` the command lines of its processes.

- Processes: ``processes``, ``procfs``, ``ports``, ``native``.
- Access: ``pki``, ``kubeconfig``, ``etcdctl``.
- Other programs: ``etcd``, ``containerd``, ``containerd_image``, ``prometheus``.
- Restores: ``losses``, ``restore``, ``etcd_restore``, ``installation``, ``replaced``, ``snapshot_file``, ``trial``.
- Faults: ``relay``, ``hosts``, ``clocks``, ``damage``, ``pods``, ``unhealed``.
- Messages: ``hints``, ``facts``.
- ``old_processes`` refuses a start beside a release that is too old.

``relay``, ``clocks`` and ``damage`` serve chaos runs, but the import contracts keep them out of ``chaos``:

- ``cluster`` configures and starts the ``relay`` for ``qd local up --hosts links``, and the product must not need
  ``chaos``.
- ``cluster`` reads the ``clocks`` whenever it starts a process, so that a wrong clock survives a restart.
- ``damage`` parses the files of ``controlplane.raft``, which ``chaos`` must not import.
"""
