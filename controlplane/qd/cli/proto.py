"""``qd proto``: write the files from which users generate gRPC clients."""

from __future__ import annotations

from pathlib import Path

import click

from controlplane.qd.cli_common.common import err, fail
from controlplane.qd.cli_common.included_files import included_folder, write_files

__all__ = ["proto"]

#: This leaves out the protocols between replicas and to container runtimes.
_PUBLIC = ("README.md", "quarterdeck/v1/*.proto", "k8s/*.proto", "etcd/*.proto")


@click.command()
@click.argument("folder", default="proto", type=click.Path(file_okay=False, path_type=Path))
def proto(folder: Path) -> None:
    """Write the proto files of the gRPC APIs into FOLDER (./proto).

    Generate a client from them with protoc or buf. Existing files that differ are not overwritten, and the exit code
    is then 1.
    """
    source = included_folder("proto")
    files = [file for pattern in _PUBLIC for file in source.glob(pattern)]
    if not files:
        fail(f"this installation has no proto files in {source}; install Quarterdeck again")
    if write_files(source, files, folder):
        fail(f"{folder} has files that were edited, or are of another release; choose another folder")
    err.print(f"Next, generate a client: {folder / 'README.md'} has the commands for Python, Go, Java and Node.")
