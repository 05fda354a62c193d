"""Mounts images as volumes for containerd before 2.1, which cannot do that through the CRI.

The agent mounts the image read-only on the host with containerd's program ``ctr``, and gives that directory to the
container. Each pod has its own mounts, which last until the pod is removed.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import subprocess
from pathlib import Path
from typing import Final

from controlplane.base.files.directories import unmount_below
from node.layout import Layout
from node.runtime.base import CreateError
from node.runtime.cri.client import CALL_S

__all__ = ["ImageMounts", "has_image_volumes"]

log = logging.getLogger("quarterdeck.runtime")

#: The namespace of containerd that contains the images of the CRI.
_NAMESPACE: Final = "k8s.io"
_IMAGE_ID: Final = re.compile(r"sha256:([0-9a-f]{64})")


def has_image_volumes(runtime: str, version: str) -> bool:
    """Return whether a container runtime mounts images itself."""
    return runtime != "containerd" or [int(part) for part in re.findall(r"\d+", version)[:2]] >= [2, 1]


class ImageMounts:
    """The mounted images of all pods. ``snapshotter`` is the snapshotter of containerd's CRI; empty: the default."""

    def __init__(self, address: str, layout: Layout) -> None:
        self.snapshotter = ""
        self._socket = address.removeprefix("unix://")
        self._layout = layout
        self._lock = asyncio.Lock()

    async def mount(self, uid: str, image_id: str) -> Path:
        """Return the directory with the files of an image, and mount it if necessary. Raises CreateError."""
        digest = _IMAGE_ID.fullmatch(image_id)
        if digest is None:
            raise CreateError("CreateContainerError", f"image volume: the runtime has the unknown ID {image_id!r}")
        place = self._layout.image_volumes(uid) / digest[1]
        async with self._lock:
            try:
                if not place.exists() or not any(place.iterdir()):
                    place.parent.parent.mkdir(exist_ok=True, mode=0o700)
                    place.mkdir(parents=True, exist_ok=True)
                    await self._ctr("mount", image_id, str(place))
            except OSError as error:
                why = f"image volumes need containerd 2.1, or else its program ctr: {error}"
                raise CreateError("CreateContainerError", why) from error
        return place

    async def remove(self, uid: str) -> None:
        """Unmount the images of a pod. Raises OSError."""
        directory = self._layout.image_volumes(uid)
        if not directory.exists():
            return
        async with self._lock:
            for place in list(directory.iterdir()):
                try:
                    await self._ctr("unmount", "--rm", str(place))
                except OSError as error:  # containerd removes the snapshot itself after a day
                    log.warning("event=image-snapshot-kept pod=%s why=%s", uid, error)
                unmount_below(place)
                place.rmdir()
            directory.rmdir()

    async def _ctr(self, *arguments: str) -> None:
        """Run a subcommand of ``ctr images``. Raises OSError."""
        argv = ["ctr", "--address", self._socket, "--namespace", _NAMESPACE, "images", *arguments]
        env = {**os.environ, "CONTAINERD_SNAPSHOTTER": self.snapshotter}
        try:
            done = await asyncio.to_thread(
                subprocess.run, argv, env=env, stdin=subprocess.DEVNULL, capture_output=True, timeout=CALL_S
            )
        except subprocess.TimeoutExpired as error:
            raise OSError(f"ctr did not end within {CALL_S:g} s") from error
        if done.returncode:
            raise OSError(done.stderr.decode(errors="replace").strip())
