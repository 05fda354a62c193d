"""The controllers that create and delete pods. Start reading at ``replicaset``, the simplest one.

They share ``pod_control``, which writes pods, and ``revisions``, which keeps the history of templates.
``podautoscaler`` and ``disruption`` work on any kind that has a scale (``scales``).
"""
