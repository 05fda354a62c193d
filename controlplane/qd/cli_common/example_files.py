"""Finds the examples that are included in the program.

If the current folder has no ``examples/``, commands that read files find the included examples under the same names. So
``qd apply -f examples/web.yaml`` works both in a checkout and after ``pip install``.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import click

from controlplane.qd.cli_common.included_files import included_folder

__all__ = ["EXAMPLES", "ExampleFile", "examples_folder"]


EXAMPLES = "examples"


def examples_folder() -> Path:
    """Return the folder of the included examples."""
    return included_folder(EXAMPLES)


class ExampleFile(click.Path):
    """A path. If a path under ``examples/`` does not exist here, it refers to an included example."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Convert the path like click.Path, after replacing the path of an included example."""
        return super().convert(_meant(value), param, ctx)


def _meant(path: str | os.PathLike[str]) -> str | os.PathLike[str]:
    first, *rest = Path(path).parts or ("",)
    if first != EXAMPLES or not rest or ".." in rest or os.path.lexists(path):
        return path
    ours = examples_folder().joinpath(*rest)
    return str(ours) if ours.exists() else path
