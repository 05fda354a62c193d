"""Files and directories.

- Writing: ``atomic_files`` replaces a file durably, ``private_files`` hides it from other accounts, ``whole_writes``
  refuses short writes, and ``preallocation`` reserves disk blocks.
- ``presence`` tells a missing file from one that cannot be examined.
- ``directories`` changes directories that less privileged programs can also write to. ``memory_links`` puts a directory
  into memory without a mount.
- ``own_files`` removes only our own files from a folder that a user has chosen.
- ``log_files`` limits the log of a process.
"""
