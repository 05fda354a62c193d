"""Helpers that ``test_encryption_at_rest`` shares with other test files."""

from __future__ import annotations

import base64
import json
from pathlib import Path
from typing import Any

from controlplane.api.stored.encryption_at_rest import Encryption

KEY = base64.b64encode(b"0123456789abcdef" * 2).decode()
OTHER = base64.b64encode(b"fedcba9876543210" * 2).decode()


def provider(name: str, **keys: str) -> dict[str, Any]:
    return {name: {"keys": [{"name": key, "secret": secret} for key, secret in keys.items()]}}


def rule(resources: str, *providers: dict[str, Any]) -> dict[str, Any]:
    return {"resources": resources.split(), "providers": list(providers)}


IDENTITY: dict[str, Any] = {"identity": {}}


def encryption(folder: Path, *rules: dict[str, Any]) -> Encryption:
    file = folder / "encryption.yaml"
    head = {"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration"}
    file.write_text(json.dumps({**head, "resources": rules}))
    return Encryption.read(file)
