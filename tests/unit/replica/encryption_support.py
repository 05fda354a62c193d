"""Helpers for the tests of encryption at rest."""

from __future__ import annotations

import asyncio
import base64
import json
from collections.abc import Sequence
from pathlib import Path

from controlplane.api.stored.encryption_at_rest import Encryption
from controlplane.base.errors import ConfigError
from controlplane.replica.encryption_keys import KeyCheck
from tests.unit.api.support import Cluster
from tests.waiting import settle


class Owner:
    """Starts replicas on one store. A key is ``identity``, or a name and a letter for its secret, as in ``key1=a``."""

    def __init__(self, folder: Path) -> None:
        self.cluster = Cluster()
        self._file = folder / "keys.json"

    def encryption(self, keys: Sequence[str], resource: str = "secrets") -> Encryption:
        if not keys:
            return Encryption({})
        providers = []
        for name, _, letter in (key.partition("=") for key in keys):
            secret = base64.b64encode(letter.encode() * 32).decode()
            providers.append({"aesgcm": {"keys": [{"name": name, "secret": secret}]}} if letter else {name: {}})
        head = {"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration"}
        self._file.write_text(json.dumps({**head, "resources": [{"resources": [resource], "providers": providers}]}))
        return Encryption.read(self._file)

    async def store(self, key: str, *names: str) -> None:
        for place in (f"/registry/secrets/default/{name}".encode() for name in names):
            await self.cluster.put_raw(place, self.encryption([key]).seal(place, b"value"))

    async def refusal(self, *keys: str, lost: Sequence[str] = (), resource: str = "secrets") -> str:
        """Start a replica and stop it. Return why it has refused to start."""
        check = KeyCheck(self.cluster.kv, self.encryption(keys, resource), lost, self.cluster.clock)
        running = asyncio.create_task(check.run())
        await settle()
        running.cancel()
        (ended,) = await asyncio.gather(running, return_exceptions=True)
        assert check.passed.is_set() != isinstance(ended, ConfigError)
        return str(ended) if isinstance(ended, ConfigError) else ""
