"""The node agent, which runs the pods of one machine. Start reading at ``agent``, which creates and connects all parts.

* ``link``: the session with the control plane
* ``kubelet``: the life of pods and containers
* ``rules``: decisions about pods that the kubelet and the runtimes share
* ``runtime``, ``images``: containers and their images
* ``storage``, ``backup``: volumes and their backups
* ``network``, ``dns``, ``proxy``, ``policy``, ``ingress``: addresses, names, Services, NetworkPolicies and Ingresses.
  ``agent_network`` connects them, and ``address_report`` says how well they serve the movable addresses.
* ``faults``: faults of Services and DNS, for chaos runs on a local cluster
* ``serving``: the agent's own port, for logs, commands and metrics
* ``stats``: the usage of containers and volumes

``config`` has the agent's settings, ``layout`` its files, and ``metrics`` its metrics. ``exposition`` formats metrics
with many series. ``runtime_start`` waits for the container runtime. ``edge``, ``kubelet_network`` and ``cleanup`` are
small programs of their own. ``disk_check`` tests the disk, and ``alone`` starts the node without a majority.
"""
