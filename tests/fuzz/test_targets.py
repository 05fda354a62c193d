"""The targets of ``make fuzz`` keep working. This needs no atheris."""

from __future__ import annotations

import importlib

import pytest

from tests.fuzz import TARGETS, image_layers

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("name", TARGETS)
def test_the_seeds_and_their_first_halves_pass(name: str) -> None:
    target = importlib.import_module(f"tests.fuzz.{name}")
    for seed in target.SEEDS:
        target.check(seed)
        target.check(seed[: len(seed) // 2])


@pytest.mark.parametrize("seed", image_layers.SEEDS[:2], ids=["write", "removal"])
def test_a_layer_that_escapes_through_a_link_would_be_noticed(seed: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.images.unpack.resolve_inside", lambda root, path: f"{root}/{path}".rstrip("/"))
    with pytest.raises((AssertionError, FileNotFoundError)):
        image_layers.check(seed)
