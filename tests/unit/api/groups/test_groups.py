"""Tests of the declarations of the built-in kinds."""

from __future__ import annotations

import pkgutil
from importlib import import_module

import pytest

from controlplane.api import groups
from controlplane.api.json_kinds import stored_as_json
from controlplane.api.registry import BUILT_IN, Kind
from controlplane.pb.k8s.scheduling_v1_pb2 import PriorityClass


@pytest.mark.parametrize("kind", BUILT_IN, ids=lambda kind: f"{kind.api_version}/{kind.kind}")
def test_a_field_selector_reads_text_even_if_the_field_is_absent(kind: Kind) -> None:
    assert all(isinstance(read(kind.new_object()), str) for read in kind.selectable.values())


def test_a_secret_that_was_stored_without_a_type_is_opaque() -> None:
    """Early releases did not store the default type. The table of Secrets also shows this type."""
    kind = next(kind for kind in BUILT_IN if kind.kind == "Secret")
    assert kind.selectable["type"](kind.new_object()) == "Opaque"


def test_names_of_kinds_are_unique_in_their_version() -> None:
    for name in ("kind", "resource"):
        names = [(kind.api_version, getattr(kind, name)) for kind in BUILT_IN]
        assert len(names) == len(set(names))


def test_an_update_runs_the_carry_over_function_of_its_kind() -> None:
    def carry_over(new: PriorityClass, old: PriorityClass) -> None:
        new.description = new.description or old.description

    kind = stored_as_json(Kind("scheduling.k8s.io/v1", "PriorityClass", "priorityclasses", carry_over=carry_over))
    old, new = PriorityClass(value=1, description="batch work"), PriorityClass(value=2)
    kind.carry_over(new, old)
    assert new == PriorityClass(value=2, description="batch work")


@pytest.mark.parametrize("name", [module.name for module in pkgutil.iter_modules(groups.__path__)])
def test_a_module_declares_the_kinds_of_its_group(name: str) -> None:
    kinds = import_module(f"{groups.__name__}.{name}").KINDS
    assert {kind.group.partition(".")[0] or "core" for kind in kinds} == {name.partition("_")[0]}
