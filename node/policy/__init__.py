"""Enforces NetworkPolicies for the pods of one node.

Start with ``enforcer``. It lets ``controlplane.network.isolation`` decide, and gives the result to both mechanisms: to
the kernel as the nftables table of ``rules``, and to the relays of ``controlplane.network.policy_gate`` as a file.
``mechanisms`` says which of them filters a pod of an agent.
"""
