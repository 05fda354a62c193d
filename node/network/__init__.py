"""The addresses of pods: ``podips`` allocates them, ``pod_routes`` makes them reachable, and ``host_ports`` forwards
ports of the machine to them.

The network namespaces of pods belong to ``node.runtime``.
"""
