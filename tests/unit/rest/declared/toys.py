"""A custom test kind, declared as the modules of ``controlplane.api.groups`` declare theirs."""

from __future__ import annotations

from typing import Final

from controlplane.api.columns import AGE, field
from controlplane.api.kind import Kind
from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.field_errors import FieldErrors
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["KINDS"]


def _default(toy: Unstructured) -> None:
    set_fields(toy, {"colour": "red", **fields_of(toy)})


def _validate(toy: Unstructured, faults: FieldErrors) -> None:
    faults.one_of("colour", fields_of(toy)["colour"], ("green", "red"))


KINDS: Final = (
    Kind(
        "toys.example.com/v1", "Toy", "toys", ("ty",), with_status=True, categories=("all",),
        default=_default,
        validate=_validate,
        selectable={"colour": lambda toy: str(fields_of(toy)["colour"])},
        readers="view", writers="edit",
        columns=(field("Colour", "colour"), AGE),
    ),
)  # fmt: skip
