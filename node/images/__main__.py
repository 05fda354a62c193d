"""``python -m node.images FILE…`` writes the images of these files as one archive, for nodes with a container runtime.

A container runtime stores its own images, and supports fewer formats than this package. For example, containerd 1.6
refuses compressed archives and ignores images without a name. In the written archive, each image has the same names as
with ``--runtime process``. An additional name tells agents that the image is in no registry.
"""

from __future__ import annotations

import io
import json
import sys
import tarfile
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Any, BinaryIO, Final

import click

from controlplane.base.files.whole_writes import buffer_stdout
from controlplane.base.formats.text import printable
from node.images.archive import BROKEN, Archive, ArchivedImage, ArchiveError, DiskRoom, open_archive

#: Agents never remove images whose name begins with this. See ``node.runtime.cri.images``.
_KEPT: Final = "localhost/from-file"
#: The maximum length of the reason why an image was left out. Archives may contain long names.
_TOLD_MAX: Final = 4096
_NO_NAME: Final = "it has no name that images can have: give it one before it is saved, or call the file like `app.tar`"


def write(paths: Iterable[Path], target: BinaryIO) -> list[str]:
    """Write the archive in the format of ``docker save``. Return a line for each image that was left out, with the
    reason.

    Raises:
        OSError: the target cannot be written, or a file has changed meanwhile.
    """
    left_out: list[str] = []
    manifest: list[dict[str, Any]] = []
    with tarfile.open(fileobj=target, mode="w|") as made:
        there: set[str] = set()
        for path in paths:
            try:
                with open_archive(path, DiskRoom(Path(tempfile.gettempdir()))) as archive:
                    for image in archive.images():
                        if why := image.refusal or _fault(archive, image):
                            left_out.append(f"{path}: {min(image.names, default='an image')}: {why}")
                        else:
                            manifest.append(_add(made, there, archive, image))
            except ArchiveError as error:
                left_out.append(f"{path}: {error}")
        _write(made, "manifest.json", io.BytesIO(json.dumps(manifest).encode()))
    return list(dict.fromkeys(left_out))


def _fault(archive: Archive, image: ArchivedImage) -> str:
    """Return the reason why an image cannot be written, or an empty text. This is checked first, because written data
    cannot be removed from the archive."""
    try:
        for place in (image.place, *(place for place, _ in image.layers)):
            archive.open(place).close()
    except (ArchiveError, OSError, *BROKEN) as error:
        return str(error)
    return "" if image.names else _NO_NAME


def _add(made: tarfile.TarFile, there: set[str], archive: Archive, image: ArchivedImage) -> dict[str, Any]:
    """Write the files of an image that the new archive does not contain yet. Return the image's entry for the
    manifest."""
    number = image.digest.removeprefix("sha256:")
    files = {f"{number}.json": image.place}
    files |= {f"{digest.removeprefix('sha256:')}.tar": place for place, digest in image.layers}
    for name, place in files.items():
        if name not in there:
            there.add(name)
            with archive.open(place) as file:
                _write(made, name, file)
    layers = [f"{digest.removeprefix('sha256:')}.tar" for _, digest in image.layers]
    return {"Config": f"{number}.json", "RepoTags": [*sorted(image.names), f"{_KEPT}:{number}"], "Layers": layers}


def _write(made: tarfile.TarFile, name: str, file: BinaryIO) -> None:
    entry = tarfile.TarInfo(name)
    entry.size = file.seek(0, io.SEEK_END)
    file.seek(0)
    made.addfile(entry, file)


@click.command()
@click.argument("files", nargs=-1, required=True, type=click.Path(exists=True, path_type=Path))
def main(files: tuple[Path, ...]) -> None:
    """Write the images of FILES (archives and OCI layouts) as one archive to the standard output:

    python -m node.images app.tar.gz | ctr --namespace k8s.io images import -
    """
    if sys.stdout.isatty():
        raise click.UsageError(
            "this command writes an archive: redirect it to a file, or pipe it to `ctr images import -`"
        )
    buffer_stdout()
    try:
        left_out = write(files, sys.stdout.buffer)
        sys.stdout.flush()
    except OSError as error:
        raise click.ClickException(str(error)) from error
    for one in left_out:
        click.echo(f"Left out: {printable(one[:_TOLD_MAX])}", err=True)
    if left_out:
        raise SystemExit(1)


if __name__ == "__main__":
    main()
