"""The ``cri`` runtime. containerd or CRI-O runs the containers, which the agent controls through Kubernetes' CRI.

Start with ``runtime``, which implements :class:`~node.runtime.base.Runtime`. ``messages`` creates CRI messages from
pods. ``images`` pulls and removes images. ``streams`` transports the input and output of commands. ``logs`` reads log
files.

- The connection: ``client``, ``health``.
- Mounts: ``image_volumes``, ``parts`` (``subPath``).
- ``addresses`` lets a pod keep its address after a reboot.
- ``leftovers`` kills processes that containerd has lost.
"""
