"""Runs a whole cluster on this machine. Every replica and every agent is a process of its own, and all state is in one
folder.

The folder is `.quarterdeck/` by default, and nothing outside of it is written. A second ``up`` finds the running
processes instead of starting more.

Start with ``cluster``. ``spec`` has its names and addresses, and ``programs`` the command lines of its processes.

- Access: ``kubeconfig``, ``etcdctl``.
- Other programs: ``etcd``, ``containerd``, ``containerd_image``, ``prometheus``.
- Restores: ``losses``, ``restore``, ``etcd_restore``, ``installation``, ``replaced``, ``snapshot_file``.
- Removal: ``own_files``.
- Messages: ``hints``, ``facts``.
- ``faults`` has the means by which experiments break such a cluster.
- ``old_processes`` refuses a start beside a release that is too old.
"""
