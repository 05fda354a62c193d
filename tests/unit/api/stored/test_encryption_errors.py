"""Errors about an encryption configuration do not quote its keys."""

from __future__ import annotations

import pytest

from controlplane.api.stored.encryption_at_rest import Encryption
from controlplane.base.errors import ConfigError

HEAD = "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\n"


@pytest.mark.parametrize(
    "text",
    [
        "  Hush1234\n",
        "secret: &Hush1234 [*Hush1234]\n",
        f"secret: {'1234' * 30}\n",
        "resources:\n- resources: [secrets, Hush1234]\n  providers: [{identity: {}}]\n",
    ],
)
def test_a_misplaced_key_is_not_quoted(tmp_path, text):
    (tmp_path / "e.yaml").write_text(HEAD + text)
    with pytest.raises(ConfigError, match=r"line \d") as refused:
        Encryption.read(tmp_path / "e.yaml")
    assert "1234" not in str(refused.value).removeprefix(str(tmp_path))
