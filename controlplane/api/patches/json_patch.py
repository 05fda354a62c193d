"""JSON patches (RFC 6902) as Kubernetes applies them.

Kubernetes' library (evanphx/json-patch, version 4) is more lenient than the RFC, and manifests rely on that. A missing
field of a mapping counts as null, so ``replace`` can add it. A missing ``value`` is null. A negative index counts from
the end of a list.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any, Final

from controlplane.base.errors import Code
from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.base.limits import MIB
from controlplane.kube.encoding.documents import DEPTH_MAX
from controlplane.kube.errors import ApiError, ErrorSubject, bad_request

__all__ = ["OPERATIONS_MAX", "FailedTestError", "json_patch"]

#: Maximum number of operations in one patch.
OPERATIONS_MAX: Final = 10_000
#: Limit for all values that a patch copies: each copy may double the size of the object.
_COPIED_BYTES_MAX: Final = 3 * MIB
_INDEX: Final = re.compile(r"[+-]?[0-9]{1,18}")

_Container = dict[str, Any] | list[Any]


class FailedTestError(ApiError):
    """The operation ``test`` has found another value."""


class _MismatchError(Exception):
    """An operation does not fit the document."""


def json_patch(target: Any, operations: Any) -> Any:
    """Apply a JSON patch. Neither argument is changed.

    Raises:
        ApiError: the patch is malformed (BadRequest) or too long (RequestEntityTooLarge), or an operation does not fit
            the target (Invalid).
    """
    if not isinstance(operations, list) or not all(map(_is_operation, operations)):
        raise bad_request("error decoding patch: a JSON patch must be a list of operations such as {op, path, value}")
    if len(operations) > OPERATIONS_MAX:
        text = f"a JSON patch may have at most {OPERATIONS_MAX} operations, not {len(operations)}"
        raise ApiError(Code.INVALID_ARGUMENT, text, reason="RequestEntityTooLarge")
    try:
        document = _Document(target)
        for operation in operations:
            let_others_run()
            document.apply(operation or {})
        return _copy(document.root)  # this checks the depth, which `add` and `move` can increase
    except _MismatchError as error:
        raise _invalid(ApiError, str(error)) from error


def _invalid(error: type[ApiError], why: str) -> ApiError:
    text = f"the JSON patch cannot be applied: {why:.1000}"
    return error(Code.INVALID_ARGUMENT, text, reason="Invalid", subject=ErrorSubject())


def _is_operation(operation: Any) -> bool:
    if not isinstance(operation, dict):
        return operation is None
    return all(isinstance(operation.get(name), str | None) for name in ("op", "path", "from"))


class _Document:
    """The copy of a value on which the operations work."""

    def __init__(self, target: Any) -> None:
        self.root = _copy(target)
        self._copied_bytes = 0

    def apply(self, operation: Mapping[str, Any]) -> None:
        name, path, value = operation.get("op"), operation.get("path"), _copy(operation.get("value"))
        if name == "add":
            _add(*self._find(path), value)
        elif name == "remove":
            _remove(*self._find(path))
        elif name == "replace" and path == "":
            self.root = value
        elif name == "replace":
            _set(*self._find(path), value)
        elif name == "move":
            moved = _remove(*self._find(operation.get("from")))
            _add(*self._find(path), moved)
        elif name == "copy":
            _add(*self._find(path), self._copied(operation.get("from")))
        elif name == "test":
            found = self.root if path == "" else _get(*self._find(path))
            if json.dumps(_copy(found), sort_keys=True) != json.dumps(value, sort_keys=True):
                raise _invalid(FailedTestError, f"testing value {path} failed")
        else:
            raise _MismatchError(f"unknown operation {name!r}")

    def _copied(self, path: str | None) -> Any:
        value = _copy(_get(*self._find(path)))
        self._copied_bytes += len(json.dumps(value))
        if self._copied_bytes > _COPIED_BYTES_MAX:
            raise _MismatchError(f"the patch copies more than {_COPIED_BYTES_MAX} bytes")
        return value

    def _find(self, path: str | None) -> tuple[_Container, str]:
        """The mapping or list that contains the value at a path, and the last step of the path."""
        steps = [step.replace("~1", "/").replace("~0", "~") for step in (path or "").split("/")[1:]]
        container = self.root
        for step in steps[:-1]:
            container = _get(container, step) if isinstance(container, dict | list) else None
        if not steps or not isinstance(container, dict | list):
            raise _MismatchError(f"the document has no path {path!r}")
        return container, steps[-1]


def _index(step: str, length: int) -> int:
    if not _INDEX.fullmatch(step) or not -length <= int(step) < length:
        raise _MismatchError(f"the list has no index {step!r}")
    return int(step) % length


def _get(container: _Container, step: str) -> Any:
    return container.get(step) if isinstance(container, dict) else container[_index(step, len(container))]


def _set(container: _Container, step: str, value: Any) -> None:
    if isinstance(container, dict):
        container[step] = value
    else:
        container[_index(step, len(container))] = value


def _add(container: _Container, step: str, value: Any) -> None:
    if isinstance(container, dict):
        container[step] = value
    else:
        container.insert(len(container) if step == "-" else _index(step, len(container) + 1), value)


def _remove(container: _Container, step: str) -> Any:
    if isinstance(container, list):
        return container.pop(_index(step, len(container)))
    if step not in container:
        raise _MismatchError(f"the mapping has no key {step!r} to remove")
    return container.pop(step)


def _copy(value: Any, depth: int = 0) -> Any:
    if not isinstance(value, dict | list):
        return value
    if depth > DEPTH_MAX:
        raise _MismatchError(f"the result is nested deeper than {DEPTH_MAX} levels")
    let_others_run()
    if isinstance(value, dict):
        return {name: _copy(inner, depth + 1) for name, inner in value.items()}
    return [_copy(item, depth + 1) for item in value]
