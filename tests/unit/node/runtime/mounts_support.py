"""Helpers that ``test_mounts`` shares with other test files."""

from __future__ import annotations

import os

#: Root needs no user namespace, but can use one. As root, the tests also cover what other users get.
KINDS = ("mount", "user") if os.geteuid() == 0 else ("user",)
