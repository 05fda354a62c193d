"""Checks a machine before and after it joins a cluster: ``qd doctor``, and the warnings at the start of a cluster.

=============  =====================================================================================
module         content
=============  =====================================================================================
``check``      what is checked, and the result of a check; start here
``checkup``    the list of all checks
``system``     user namespaces, subordinate IDs, control groups, open files, pod logs, disk
``network``    forwarding, the pod network, address ranges, ports, the replicas' ports
``firewall``   rules that close the ports of the machine or of its Ingresses
``clock``      the clock, and certificates that depend on it
``membership`` whether the cluster still accepts the machine
``redaction``  removes secrets from the files of a bug report
=============  =====================================================================================

The checks block, and change nothing on the machine.
"""
