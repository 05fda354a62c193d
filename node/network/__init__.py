"""The addresses of pods: ``podips`` allocates them, ``pod_routes`` makes them reachable, and ``host_ports`` forwards
ports of the machine to them.

Start with ``podips``. ``address_use`` finds the process that serves at an address. The network namespaces of pods
belong to ``node.runtime``.
"""
