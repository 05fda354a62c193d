"""The pod network of a cluster on several machines: routes, a VXLAN tunnel, and the CNI network for containers.

Start with ``plan``, which decides what a machine needs. ``kernel`` applies and removes it, and ``follower`` keeps it up
to date. ``firewall`` lets the packets of pods pass the rules of other programs, and ``commands`` runs ``ip`` and
``nft``; frequent requests use ``netlink``. ``drift`` notices changes by other programs.
``isolation`` decides what NetworkPolicies allow, in the terms of ``allowances``, and ``policy_gate`` enforces that in
the processes that relay connections.

``stand_in`` serves Services while an agent is replaced. ``own_user`` keeps other users out of the clusters of tests.

``pulse`` finds silent machines. ``conntrack`` reads and changes the kernel's connections, and ``tickle`` makes clients
notice that theirs are lost. ``serving`` is an agent's report on the movable addresses, which ``serving_link`` renews.
``interfaces`` lists the networks in which a machine can hold them.
"""
