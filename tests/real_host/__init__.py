"""Tests on a real host: a QEMU guest with its own kernel and disk, systemd, systemd-networkd and ufw.

- ``test_debian``: the installation by the manual, and the bad days of a host. Start reading here.
- ``test_arm64``: a guest that resembles a Raspberry Pi 5 restores the backup of an x86-64 machine.
- ``test_own_python``: an installation with conda-forge's Python. It needs no guest.
- ``site``: the cluster of the guest and the test machines, with its applications.
- ``guest``: the running guest.
- ``disk`` and ``arm64_disk``: build the guest's disk.
- ``proxy``: an HTTP proxy, which is the guest's only way to a registry.

``make release-check STEPS=real-host`` runs them (as root). They download packages, so CI never chooses them.
"""
