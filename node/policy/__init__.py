"""Enforces NetworkPolicies for the pods of one node.

Start with ``rules``, which creates an nftables table. ``enforcer`` loads the table.
"""
