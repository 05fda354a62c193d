"""Provides the images of an application. Test machines have no route to a registry, so this process pulls each image
once, and the agents read it from an OCI layout."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from chaos.app.obstacles import NotWorkingError
from controlplane.base.clock import SystemClock
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.files.directories import remove_tree
from node.images.store import ImageStore
from node.runtime.base import ImageError

__all__ = ["ImageSupply"]


@dataclass(slots=True)
class ImageSupply:
    """Makes images available in ``root/images``.

    Attributes:
        archives: a folder of image archives, which are preferred to registries. It need not exist.
        registries: the settings of registries. If the file does not exist, the machine's own settings apply.
    """

    root: Path
    archives: Path
    registries: Path
    say: Callable[[str], None]
    _provided: set[str] = field(default_factory=lambda: {"host"})

    def link_archives(self) -> None:
        """Create the folder. Call this before :meth:`provide`."""
        (self.root / "images").mkdir(exist_ok=True)
        for path in self.archives.iterdir() if self.archives.is_dir() else ():
            (self.root / "images" / path.name).symlink_to(path.absolute())

    async def provide(self, images: Sequence[str]) -> bool:
        """Return whether one of the images was new. Raises NotWorkingError if one is not available."""
        if not (names := sorted(set(images) - self._provided)):
            return False
        folder, unpacked, pulled = self.root / "images", self.root / "unpacked", self.root / "pulled"
        settings = self.registries if await asyncio.to_thread(self.registries.exists) else None
        store = ImageStore(folder, unpacked, clock=SystemClock(), pulled=pulled, registries=settings)
        await store.start()
        try:
            for name in names:
                self.say(f"getting the image {name}")
                await store.pull(name)
        except ImageError as error:
            why = str(error).replace(str(folder), str(self.archives))
            advice = "Pulls use your `docker login`, not imagePullSecrets. --images names a folder of image archives."
            raise NotWorkingError(f"the image {name} is not available: {why}\n{advice}") from error
        finally:
            with keep_cancellation():
                await store.close()
        self._provided.update(names)
        await asyncio.to_thread(remove_tree, unpacked)
        await asyncio.to_thread(pulled.rename, folder / f"pulled-for-this-run-{len(self._provided)}")
        return True
