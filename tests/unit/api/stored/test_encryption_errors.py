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


def read_rule(tmp_path, resource):
    (tmp_path / "e.yaml").write_text(f"{HEAD}resources:\n- resources: ['{resource}']\n  providers: [identity: {{}}]\n")
    return Encryption.read(tmp_path / "e.yaml")


@pytest.mark.parametrize(
    ("resource", "meant"),
    [
        ("secret", "secrets"),
        ("secerts", "secrets"),
        ("secrets.v1", "secrets"),
        ("secrets.core", "secrets"),
        ("secrets, configmaps", "secrets"),
        ("deployments", "deployments.apps"),
        ("deployments.v1.apps", "deployments.apps"),
        ("role.rbac.authorization.k8s.io", "roles.rbac.authorization.k8s.io"),
        ("*.app", "*.apps"),
    ],
)
def test_a_resource_that_no_kind_can_have_is_refused_with_a_suggestion(tmp_path, resource, meant):
    """Regression: with `resources: [secret]`, Secrets stayed in plain text."""
    with pytest.raises(ConfigError, match=r"line 4.*encrypts nothing") as refused:
        read_rule(tmp_path, resource)
    assert f"did you mean {meant!r}?" in str(refused.value)


@pytest.mark.parametrize(
    "resource", ["secrets", "*.", "*.*", "*.apps", "widgets.example.com", "*.example.com", "tunnels.networking.k8s.io"]
)
def test_built_in_and_possible_custom_resources_are_accepted(tmp_path, resource):
    assert read_rule(tmp_path, resource).has_rule_for(resource)
