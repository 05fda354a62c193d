"""Compares our pod autoscaler with kube-controller-manager's. Start reading at ``test_against_kubernetes``.

``cases`` has the objects and the scripts of their metrics, ``metrics_server`` plays these scripts, and ``run`` starts
both control planes and records what their autoscalers do. ``kept`` recognizes the difference that we keep.
"""
