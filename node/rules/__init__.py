"""Decisions about pods that need no runtime: what to start and stop (``reconcile``), when to restart (``restart``),
what fits (``resize``, ``pressure``, ``reserves``), the order at a shutdown (``shutdown``), and a container's variables
(``environment``).

``static_pods`` reads the pods that the machine itself defines. Start reading at ``reconcile``.
"""
