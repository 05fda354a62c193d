"""Type checks of the CEL expressions that select devices for a ResourceClaim."""

from __future__ import annotations

from typing import Final

from controlplane.api.cel.program import CelError, compile_expression
from controlplane.api.cel.types import BOOL, DYN, STRING, ObjectType, Type, map_of
from controlplane.kube.regex import Steps

__all__ = ["check_selector"]

_FIELDS: Final = {
    "driver": STRING,
    "allowMultipleAllocations": BOOL,
    "attributes": map_of(STRING, map_of(STRING, DYN)),
    "capacity": map_of(STRING, map_of(STRING, Type("kubernetes.Quantity"))),
}
_VARIABLES: Final = {"device": ObjectType("kubernetes.DRADevice", lambda: _FIELDS)}


def check_selector(text: str, steps: Steps) -> str | None:
    """Return what is wrong with the expression of a device selector, or None."""
    try:
        compile_expression(text, _VARIABLES, BOOL, steps, binds=True)
    except CelError as error:
        return f"compilation failed: {error}"
    return None
