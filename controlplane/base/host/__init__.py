"""What the operating system offers.

- ``system`` has the differences between systems, and ``kernel`` the Linux calls that some builds of Python lack.
- ``capacity`` finds the processors and the memory that this process may use.
- ``mount_table`` reads the mounts of a process, and ``inotify`` watches files.
- ``trials`` repeats a test of the machine that has timed out.
- Without root: ``user_namespaces``, ``subordinate_ids`` and ``low_ports``.
"""
