"""Finds what in a cluster of an earlier release relies on a hole that this release closes.

Replicas and agents have no lenient mode. So an upgrade or a restore first shows the owner what will lose access, and
how to grant that access explicitly. Start with ``review``, which lists the finders.

    review          reads a snapshot into an `old_cluster`, and calls each finder
    reliance        the result of a finder, with one of the `grants`
    decision        shows the results, and demands the owner's decision
    granting        writes the chosen grants to the cluster
    saved_objects   does all this for the restore of one namespace

Each other module is a finder: a pure function for one hole, which calls the rule that closes the hole.
"""
