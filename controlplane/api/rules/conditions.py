"""Read and validate the standard conditions in the status of an object. This module does no I/O and reads no clock."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from controlplane.kube.conditions import conditions_of
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_label_key

__all__ = ["validate_conditions"]


_REASON: Final = re.compile(r"[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?")
_REASON_MAX: Final = 1024
_MESSAGE_MAX: Final = 32 * 1024


def validate_conditions(values: Mapping[str, Any], faults: FieldErrors) -> None:
    """Validate the conditions of an object that fits its schema."""
    for index, one in enumerate(conditions_of(values)):
        at, reason = f"status.conditions[{index}]", one.get("reason") or ""
        faults.check(f"{at}.type", one.get("type"), check_label_key(one.get("type") or ""))
        faults.one_of(f"{at}.status", one.get("status") or "", ("False", "True", "Unknown"))
        faults.at_least(f"{at}.observedGeneration", one.get("observedGeneration") or 0, 0)
        if not one.get("lastTransitionTime"):
            faults.required(f"{at}.lastTransitionTime")
        if len(reason) > _REASON_MAX:
            faults.too_long(f"{at}.reason", _REASON_MAX)
        elif not _REASON.fullmatch(reason):
            why = "must start with a letter and consist of letters, digits, '_', ',' and ':' (e.g. 'MyReason')"
            faults.invalid(f"{at}.reason", reason, why)
        if len(one.get("message") or "") > _MESSAGE_MAX:
            faults.too_long(f"{at}.message", _MESSAGE_MAX)
