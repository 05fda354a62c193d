"""The undocumented parts of PyYAML's loaders that ``kube.encoding.documents`` depends on."""

from __future__ import annotations

import re

import pytest
import yaml


def test_a_loader_resolves_scalars_only_with_its_own_table() -> None:
    class Loader(yaml.CSafeLoader):
        yaml_implicit_resolvers = {}  # noqa: RUF012

    tag, pattern = "tag:yaml.org,2002:int", re.compile("^1$")
    Loader.add_implicit_resolver(tag, pattern, ["1"])
    assert Loader.yaml_implicit_resolvers == {"1": [(tag, pattern)]}
    assert yaml.load("[1, 2, yes]", Loader) == [1, "2", "yes"]
    assert yaml.safe_load("[1, 2, yes]") == [1, 2, True]


def test_a_loader_refuses_a_tag_that_is_missing_from_its_table_of_constructors() -> None:
    class Loader(yaml.CSafeLoader):
        yaml_constructors = {None: yaml.CSafeLoader.yaml_constructors[None]}  # noqa: RUF012

    with pytest.raises(yaml.constructor.ConstructorError, match="could not determine a constructor") as refused:
        yaml.load("!!binary YQ==", Loader)
    assert isinstance(refused.value, yaml.MarkedYAMLError)


def test_every_mapping_passes_construct_mapping_with_its_duplicate_keys() -> None:
    keys = []

    class Loader(yaml.CSafeLoader):
        def construct_mapping(self, node, deep=False):
            for key, _ in node.value:
                keys.append(key.value)
                key.tag = "tag:yaml.org,2002:str"
            return super().construct_mapping(node, deep)

    assert yaml.load("{a: 1, a: {2: b}}", Loader) == {"a": {"2": "b"}}
    assert keys == ["a", "a", "2"]


def test_construct_yaml_int_reads_the_integers_of_yaml_1_1() -> None:
    nodes = [yaml.ScalarNode("tag:yaml.org,2002:int", text) for text in ("0x10", "010", "-1_0", "0b11")]
    assert [yaml.CSafeLoader("").construct_yaml_int(node) for node in nodes] == [16, 8, -10, 3]
