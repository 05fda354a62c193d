"""Enforces NetworkPolicies for the pods of one node: ``rules`` creates an nftables table, and ``enforcer`` loads it."""
