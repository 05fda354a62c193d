"""Admission: the steps that complete and check a write between authorization and the store.

Start with ``chain``, which lists all steps in their order. ``step`` has their types. ``reviews`` calls webhooks and
policies, and ``earlier_rules`` exempts the workloads of earlier releases from newer rules. ``newcomers`` decides when
default Pod Security begins in a local cluster. Each other module implements one step, or a part of one.
"""
