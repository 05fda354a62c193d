"""Turns the ``seccompProfile`` of a container into a filter of system calls, which the helper installs.

- ``containers``: chooses the profile of a container. Start reading here.
- ``profile``: profiles, and the files of the type ``Localhost``.
- ``default``: the profile ``RuntimeDefault``.
- ``library``: compiles a profile with libseccomp.
"""
