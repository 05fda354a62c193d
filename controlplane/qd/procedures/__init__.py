"""The steps of the long commands, without their options. ``chaos`` uses them too.

- A local cluster: ``bring_up``, with ``waiting``, ``rejoin`` and ``local_archive``.
- ``old_access`` asks the owner about access that an upgrade or a restore ends.
- ``eviction`` drains a node.
- ``save_snapshot`` saves the whole state.
"""
