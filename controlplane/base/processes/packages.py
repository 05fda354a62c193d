"""Finds the agent's package ``node``. The name is common, so a module of the user's project may hide the package."""

from __future__ import annotations

import os
import sys
from importlib import util
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Final

__all__ = ["NODE_PACKAGE", "is_node_hidden", "with_our_node"]

NODE_PACKAGE: Final = Path(__file__).resolve().parents[3] / "node"


def is_node_hidden() -> bool:
    """Whether ``import node`` would not give the agent's package in this process."""
    if "node" in sys.modules:
        return not _is_ours(getattr(sys.modules["node"], "__file__", None))
    spec = util.find_spec("node")
    return spec is None or not _is_ours(spec.origin)


def with_our_node(python_path: str) -> str:
    """Return a value of PYTHONPATH with which ``python -m node`` starts the agent."""
    spec = PathFinder.find_spec("node", [os.path.abspath(folder) for folder in python_path.split(os.pathsep)])
    if spec is None or spec.origin is None or _is_ours(spec.origin):
        return python_path
    return f"{NODE_PACKAGE.parent}{os.pathsep}{python_path}"


def _is_ours(origin: str | None) -> bool:
    """Whether a module's file belongs to the agent, here or in another copy of this project. The file that marks the
    package cannot move, because machines start it with ``python -m``."""
    return origin is not None and Path(origin).with_name("kubelet_network.py").is_file()
