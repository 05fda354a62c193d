"""The command ``qd``, and everything that only it needs. No replica, manager or agent imports this package.

A package imports only those in the lines below it.

    cli             one module for each command: its options and its output. Start with ``cli.main``.
    procedures      the steps of the long commands: starting a cluster, draining a node, restoring
    console         the live view in a browser
    doctor          the checks of a machine
    cli_common      what all commands share, also those of ``chaos``: settings, options, errors and tables
    machine         one machine of a real cluster: ``qd server``, joins, upgrades, certificates
    local_cluster   a whole cluster on this machine
    forecast        predicts the effects of a failure or a drain
    old_access      finds what in an upgraded or restored cluster will lose its access
"""
