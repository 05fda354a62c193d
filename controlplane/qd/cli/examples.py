"""The examples that are included in the program. If the current folder has no ``examples/``, commands that read files
find the included examples under the same names. So ``qd apply -f examples/web.yaml`` works both in a checkout and after
``pip install``."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import click

from controlplane.qd.terminal.included_files import included_folder, write_files

__all__ = ["ExampleFile", "examples", "examples_folder"]

_FOLDER = "examples"
#: Folders that appear in a checkout when the examples run.
_GENERATED = frozenset({"__pycache__", "bin", "node_modules", "pb"})


def examples_folder() -> Path:
    """Return the folder of the included examples."""
    return included_folder(_FOLDER)


class ExampleFile(click.Path):
    """A path. If a path under ``examples/`` does not exist here, it refers to an included example."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Convert the path like click.Path, after replacing the path of an included example."""
        return super().convert(_meant(value), param, ctx)


def _meant(path: str | os.PathLike[str]) -> str | os.PathLike[str]:
    first, *rest = Path(path).parts or ("",)
    if first != _FOLDER or not rest or ".." in rest or os.path.lexists(path):
        return path
    ours = examples_folder().joinpath(*rest)
    return str(ours) if ours.exists() else path


@click.command()
@click.argument("folder", default=_FOLDER, type=click.Path(file_okay=False, path_type=Path))
def examples(folder: Path) -> None:
    """Write the example manifests into FOLDER (./examples).

    Existing files that differ are not overwritten.
    """
    source = examples_folder()
    files = (file for file in source.rglob("*") if _GENERATED.isdisjoint(file.relative_to(source).parts))
    write_files(source, filter(Path.is_file, files), folder)
