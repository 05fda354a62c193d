"""Serves the addresses of Services on each node.

In the mode ``userspace``, each agent listens on all Service addresses and forwards connections to ready endpoints. This
needs no root. In the mode ``nftables``, the kernel forwards them. An agent creates a
:class:`~node.proxy.userspace.UserspaceProxy` or a :class:`~node.proxy.nftables.NftablesProxy`, and calls ``start()``
and ``stop()``.

- Both modes: start with ``table``, which computes the frontends. ``follower`` keeps them up to date. ``health_checks``
  answers load balancers, ``taken_ports`` finds ports in use, and ``metrics`` has the metrics. ``silence`` says
  which endpoints are on machines that do not answer. ``shared_ports`` opens ports, and shares them only with the
  processes that ``siblings`` finds.
- ``userspace`` forwards with ``tcp`` and ``udp``, to the endpoints that ``balancer`` chooses.
- ``nftables`` loads the rules of ``nft_rules``, and ``conntrack`` ends the connections to endpoints that are gone.
"""
