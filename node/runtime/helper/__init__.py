"""The program that sets up a container and then becomes its first process, or a command in it.

It runs outside of the agent, through ``mount_helper.py``, and imports only a few modules of the standard library,
because imports delay each container and each probe.

- ``main``: the steps of a start and of a command. Start reading here.
- ``spec``: the request of the agent, and the answers.
- ``namespaces``: the namespaces of a pod and of a container.
- ``root``: the root directory, with the volumes.
- ``paths``: the links inside of a root directory.
- ``kernel_files``: ``/proc``, ``/sys`` and ``/dev``.
- ``privileges``: users, capabilities and seccomp filters.
- ``linux``: system calls that Python lacks.
"""
