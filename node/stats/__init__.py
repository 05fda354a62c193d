"""The usage of the machine, its containers and its volumes, under the kubelet's names. Start reading at ``collector``.

``containers`` reads the kernel's figures, with ``groups`` for control groups, and ``disks`` measures files in the
background. ``cadvisor``, ``summary`` and ``volume_metrics`` format the results. A figure that cannot be measured is
left out, and nothing is measured while nobody asks.
"""
