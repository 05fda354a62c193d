"""Tests on a real host: a QEMU guest with its own kernel and disk, systemd, systemd-networkd and ufw.

- ``test_debian``: the installation by the manual, and the bad days of a host. Start reading here.
- ``site``: the cluster of the guest and the test machines, with its applications.
- ``guest``: the running guest.
- ``disk``: builds the guest's disk.
- ``proxy``: an HTTP proxy, which is the guest's only way to a registry.

``make release-check STEPS=real-host`` runs them (as root). CI does not install debootstrap, so it never chooses them.
"""
