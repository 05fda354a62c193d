"""The names of field managers."""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from typing import Final

from controlplane.api.kind import Kind, invalid
from controlplane.kube.errors import InvalidError
from controlplane.kube.field_errors import FieldErrors

__all__ = ["API_SERVER", "CONTROLLER_MANAGER", "KUBELET", "SCHEDULER", "check_manager", "invalid_options", "manager_of"]

# Our components write under the names of Kubernetes' components, because the rules of GitOps tools refer to them.
API_SERVER: Final = "kube-apiserver"
CONTROLLER_MANAGER: Final = "kube-controller-manager"
KUBELET: Final = "kubelet"
SCHEDULER: Final = "kube-scheduler"

_BYTES_MAX: Final = 128


def manager_of(headers: Iterable[tuple[str, str]]) -> str:
    """The manager of a request that names none: the program in its User-Agent."""
    for name, value in headers:
        if name == "user-agent":
            return _program_in(value[: 8 * _BYTES_MAX])
    return _program_in("")


@lru_cache(256)
def _program_in(user_agent: str) -> str:
    printable = "".join(filter(str.isprintable, user_agent.partition("/")[0]))
    return printable.encode()[:_BYTES_MAX].decode(errors="ignore") or "unknown"


def check_manager(manager: str, options: str) -> None:
    """Raise InvalidError if a request names an invalid manager. ``options`` is the kind of the request's options."""
    if not manager.isprintable() or len(manager.encode()) > _BYTES_MAX:
        faults = FieldErrors()
        faults.at_most_bytes("fieldManager", manager, _BYTES_MAX)
        if not manager.isprintable():
            faults.invalid("fieldManager", manager, "must consist of printable characters")
        raise invalid_options(options, faults)


def invalid_options(options: str, faults: FieldErrors) -> InvalidError:
    """The error for invalid options of a request. ``options`` is their kind, such as ``PatchOptions``."""
    return invalid(Kind("meta.k8s.io/v1", options, ""), "", faults)
