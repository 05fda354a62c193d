"""Provides the images of an application. Test machines have no route to a registry, so this process pulls each image
once, and the agents read it from an OCI layout."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path

from chaos.app.obstacles import NotWorkingError
from controlplane.base.cancellation import keep_cancellation
from controlplane.base.clock import SystemClock
from controlplane.base.directories import remove_tree
from node.images.store import ImageStore
from node.runtime.base import ImageError

__all__ = ["provide_images"]


async def provide_images(
    root: Path, names: Sequence[str], *, archives: Path, registries: Path, say: Callable[[str], None]
) -> None:
    """Make the images available in ``root/images``.

    Args:
        archives: a folder of image archives, which are preferred to registries. It need not exist.
        registries: the settings of registries. If the file does not exist, the machine's own settings apply.

    Raises:
        NotWorkingError: an image is not available.
    """
    folder, unpacked = root / "images", root / "unpacked"
    await asyncio.to_thread(_link, archives, folder)
    if not names:
        return
    settings = registries if await asyncio.to_thread(registries.exists) else None
    store = ImageStore(folder, unpacked, clock=SystemClock(), pulled=root / "pulled", registries=settings)
    await store.start()
    try:
        for name in names:
            say(f"getting the image {name}")
            await store.pull(name)
    except ImageError as error:
        why = str(error).replace(str(folder), str(archives))
        advice = "Pulls use your `docker login`, not imagePullSecrets. --images names a folder of image archives."
        raise NotWorkingError(f"the image {name} is not available: {why}\n{advice}") from error
    finally:
        with keep_cancellation():
            await store.close()
    await asyncio.to_thread(remove_tree, unpacked)
    await asyncio.to_thread((root / "pulled").rename, folder / "pulled-for-this-run")


def _link(archives: Path, folder: Path) -> None:
    folder.mkdir(exist_ok=True)
    for path in archives.iterdir() if archives.is_dir() else ():
        (folder / path.name).symlink_to(path.absolute())
