"""The controllers of persistent storage.

Start reading at ``volumes``, which binds claims to volumes, and creates and deletes local volumes.
"""
