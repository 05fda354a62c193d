"""``qd proto``: write the files from which users generate gRPC clients."""

from __future__ import annotations

import re
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from controlplane.qd.terminal.common import err, fail
from controlplane.qd.terminal.included_files import included_folder, write_files

__all__ = ["proto"]

#: This leaves out the protocols between replicas and to container runtimes.
_PUBLIC = ("README.md", "quarterdeck/v1/*.proto", "k8s/*.proto", "etcd/*.proto")
_OWN_IMPORT = re.compile(rb'^(import (?:public )?")(?!google/)', re.MULTILINE)


@click.command()
@click.argument("folder", default="proto", type=click.Path(file_okay=False, path_type=Path))
@click.option("--old-layout", is_flag=True, help="Write the imports of 0.5.0, for protoc -I controlplane/pb=FOLDER.")
def proto(folder: Path, old_layout: bool) -> None:
    """Write the proto files of the gRPC APIs into FOLDER (./proto).

    Generate a client from them with protoc or buf. Existing files that differ are not overwritten, and the exit code
    is then 1.
    """
    source = included_folder("proto")
    files = [file for pattern in _PUBLIC for file in source.glob(pattern)]
    if not files:
        fail(f"this installation has no proto files in {source}; install Quarterdeck again")
    write = _write_old_layout if old_layout else write_files
    if write(source, files, folder):
        fail(f"{folder} has files that were edited, or are of another release or layout; choose another folder")
    if old_layout:
        err.print(f"Next, generate a client with protoc -I controlplane/pb={folder}, as {folder / 'README.md'} shows.")
    else:
        err.print(f"Next, generate a client: {folder / 'README.md'} has the commands for Python, Go, Java and Node.")


def _write_old_layout(source: Path, files: list[Path], folder: Path) -> list[Path]:
    """Do the same as ``write_files``, but let the files import each other below ``controlplane/pb``."""
    with TemporaryDirectory(prefix="quarterdeck-proto-") as temporary:
        copies = [temporary / file.relative_to(source) for file in files]
        for file, copy in zip(files, copies, strict=True):
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_bytes(_OWN_IMPORT.sub(rb"\1controlplane/pb/", file.read_bytes()))
        return write_files(Path(temporary), copies, folder)
