"""CustomResourceDefinitions, and the kinds that they define."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.api.extensions.custom_resources import JsonPathError, find, kinds_of, parse_path
from controlplane.api.kinds import ServedKinds
from controlplane.kube.errors import InvalidError
from tests.unit.api.extensions.custom_resources_support import created, definition, version


@pytest.mark.parametrize(
    ("path", "found"),
    [
        (".spec.crew", [3]),
        ("$.spec.crew", [3]),
        ('.status.conditions[?(@.type=="Ready")].status', ["True"]),
        (".status.conditions[1].type", ["Ready"]),
        (".status.conditions[*].type", ["Afloat", "Ready"]),
        (r".metadata.labels.sea\.example\.com/flag", ["blue"]),
        (".metadata.labels['sea.example.com/flag']", ["blue"]),
        (".spec.nothing.here", []),
    ],
)
def test_a_json_path_finds_the_value_that_kubectl_prints(path: str, found: list[Any]):
    ship = {
        "metadata": {"labels": {"sea.example.com/flag": "blue"}},
        "spec": {"crew": 3},
        "status": {"conditions": [{"type": "Afloat", "status": "False"}, {"type": "Ready", "status": "True"}]},
    }
    assert find(parse_path(path), ship) == found


@pytest.mark.parametrize("path", ["spec", ".spec[", ".a[?(@.b>1)]", "{.spec}", ".x" * 600])
def test_an_invalid_json_path_is_refused(path: str):
    with pytest.raises(JsonPathError):
        parse_path(path)


async def test_a_definition_is_established_at_once_and_its_kind_is_served():
    made = await created(definition())
    (kind,) = kinds_of(made)
    assert (kind.api_version, kind.kind, kind.resource, kind.request_name, kind.prefix) == (
        "sea.example.com/v1", "Ship", "ships", "ships.v1.sea.example.com", "sea.example.com/ships",
    )  # fmt: skip
    assert kind.has_status
    assert kind.scale is not None
    assert kind.scale.replicas == ("spec", "crew")
    assert b'"type":"Established"' in made.status.text
    assert b'"storedVersions":["v1"]' in made.status.text


async def test_every_served_version_is_a_kind_and_the_stored_one_comes_first():
    versions = [version("v1alpha1", storage=False), version("v1"), version("v0", storage=False, served=False)]
    made = await created(definition(versions=versions))
    assert [(k.api_version, k.stored_version) for k in kinds_of(made)] == [
        ("sea.example.com/v1", "sea.example.com/v1"),
        ("sea.example.com/v1alpha1", "sea.example.com/v1"),
    ]


@pytest.mark.parametrize(
    ("changed", "told"),
    [
        ({"group": "other.example.com"}, 'must be spec.names.plural+"."+spec.group'),
        ({"scope": "Planet"}, 'supported values: "Cluster", "Namespaced"'),
        ({"versions": [version(storage=False)]}, "exactly one version marked as storage version"),
        ({"versions": [version(schema=None)]}, "schemas are required"),
        ({"conversion": {"strategy": "Magic"}}, 'spec.conversion.strategy: Unsupported value: "Magic"'),
        (
            {"versions": [version(additionalPrinterColumns=[{"name": "a", "type": "string", "jsonPath": "{.a}"}])]},
            "additionalPrinterColumns[0].JSONPath",
        ),
    ],
)
async def test_a_definition_that_cannot_be_served_is_refused_with_the_reason(changed: dict[str, Any], told: str):
    with pytest.raises(InvalidError) as refused:
        await created(definition(**changed))
    assert told in refused.value.message


async def test_custom_kinds_are_found_by_path_and_manifest_until_they_are_gone():
    kinds = ServedKinds()
    kinds.set_custom(kinds_of(await created(definition())))
    found = kinds.at("sea.example.com/v1", "ships")
    assert found is kinds.of_manifest("sea.example.com/v1", "Ship") is kinds.of_resource("ships.v1.sea.example.com")
    kinds.set_custom(())
    assert kinds.at("sea.example.com/v1", "ships") is None
