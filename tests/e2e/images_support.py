"""Helpers that ``test_images`` shares with other test files."""

from __future__ import annotations

import json
import socket
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from controlplane.base.security.identity import node
from controlplane.base.security.pki import Authority
from tests.conftest import find_program
from tests.e2e.support import PATIENCE_S, wait_until
from tests.ports import free_port
from tests.unit.node.images.registry import INDEX, MANIFEST
from tests.unit.node.images.support import Made, digest

#: The user ``me`` with the password ``secret``, in the format of ``htpasswd -B``.
ACCOUNT = "me:$2b$04$YizO0E82mbqNUUkvXCnKfuwLgzihIMVAYhj7J/N41URG6OCBUJGXe\n"


class PrivateRegistry:
    """The process of the registry. ``ca`` is the certificate file of the authority that has issued the registry's
    certificate."""

    def __init__(self, folder: Path) -> None:
        self.address = f"127.0.0.1:{free_port()}"
        self.ca = folder / "ca.pem"
        now_ms = int(time.time() * 1000)
        authority = Authority.create("registry-ca", now_ms=now_ms)
        authority.pair.save(self.ca, folder / "ca.key")
        authority.issue(node("registry"), names=["127.0.0.1"], now_ms=now_ms).save(
            folder / "registry.pem", folder / "registry.key"
        )
        (folder / "accounts").write_text(ACCOUNT)
        tls = {"certificate": str(folder / "registry.pem"), "key": str(folder / "registry.key")}
        settings = {
            "version": "0.1",
            "log": {"accesslog": {"disabled": True}},
            "storage": {"filesystem": {"rootdirectory": str(folder / "data")}},
            "auth": {"htpasswd": {"realm": "test", "path": str(folder / "accounts")}},
            "http": {"addr": self.address, "tls": tls},
        }
        (folder / "settings.yaml").write_text(json.dumps(settings))
        program = find_program("docker-registry")
        assert program is not None
        with open(folder / "registry.log", "wb") as log:
            self._process = subprocess.Popen([program, "serve", folder / "settings.yaml"], stdout=log, stderr=log)
        wait_until(self._listens, PATIENCE_S)

    def _listens(self) -> bool:
        host, _, port = self.address.partition(":")
        with socket.socket() as trying:
            return trying.connect_ex((host, int(port))) == 0

    def push(self, archive: Path, name: str) -> None:
        self._copy(f"docker-archive:{archive}:localhost/busybox:1", name)

    def push_image(self, image: Made, name: str) -> None:
        """Push an image without compressing its layers, which would take long."""
        folder = self._new_folder(name)
        (folder / "manifest.json").write_bytes(_write_blobs(image, folder))
        self._copy(f"dir:{folder}", name, "--preserve-digests")

    def push_index(self, images: Sequence[Made], name: str) -> None:
        """Push images for several platforms under one name."""
        folder, entries = self._new_folder(name), []
        for image in images:
            data = _write_blobs(image, folder)
            (folder / f"{digest(data).removeprefix('sha256:')}.manifest.json").write_bytes(data)
            platform = dict(zip(("os", "architecture"), image.platform.split("/"), strict=True))
            entries.append({"mediaType": MANIFEST, "digest": digest(data), "size": len(data), "platform": platform})
        index = {"schemaVersion": 2, "mediaType": INDEX, "manifests": entries}
        (folder / "manifest.json").write_text(json.dumps(index))
        self._copy(f"dir:{folder}", name, "--preserve-digests", "--all")

    def _new_folder(self, name: str) -> Path:
        (folder := self.ca.with_name(name.replace("/", "-").replace(":", "-"))).mkdir()
        return folder

    def _copy(self, source: str, name: str, *more: str) -> None:
        target = f"docker://{self.address}/{name}"
        options = ("--insecure-policy", "copy", "--dest-tls-verify=false", "--dest-creds=me:secret", *more)
        done = subprocess.run(["skopeo", *options, source, target], capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr

    def stop(self) -> None:
        self._process.terminate()
        self._process.wait()


def _write_blobs(image: Made, folder: Path) -> bytes:
    """Write the blobs of an image, and return its manifest."""

    def stored(data: bytes, media_type: str) -> dict[str, Any]:
        (folder / digest(data).removeprefix("sha256:")).write_bytes(data)
        return {"mediaType": f"application/vnd.oci.image.{media_type}", "digest": digest(data), "size": len(data)}

    layers = [stored(layer, "layer.v1.tar") for layer in image.layers]
    config = stored(image.configuration, "config.v1+json")
    manifest = {"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": layers}
    return json.dumps(manifest).encode()
