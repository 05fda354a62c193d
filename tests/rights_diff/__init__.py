"""Compares what callers may do here and at a kube-apiserver with kubeadm's settings.

``probes`` lists the requests, ``callers`` creates the credentials and roles, and ``expected.yaml`` has the reason for
each request that only Quarterdeck allows. ``python -m tests.rights_diff --help`` describes the command.
"""
