"""``qd examples`` writes the examples that are included in the program."""

from __future__ import annotations

from pathlib import Path

import click

from controlplane.qd.cli_common.example_files import EXAMPLES, examples_folder
from controlplane.qd.cli_common.included_files import write_files

__all__ = ["examples"]

#: Folders that appear in a checkout when the examples run.
_GENERATED = frozenset({"__pycache__", "bin", "node_modules", "pb"})


@click.command()
@click.argument("folder", default=EXAMPLES, type=click.Path(file_okay=False, path_type=Path))
def examples(folder: Path) -> None:
    """Write the example manifests into FOLDER (./examples).

    Existing files that differ are not overwritten.
    """
    source = examples_folder()
    files = (file for file in source.rglob("*") if _GENERATED.isdisjoint(file.relative_to(source).parts))
    write_files(source, filter(Path.is_file, files), folder)
