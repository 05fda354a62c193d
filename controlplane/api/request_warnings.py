"""Warnings and audit annotations of a request. Only clients of Kubernetes' HTTP API, and of ``Apply``, get warnings.

Our own API refuses an object with unknown or duplicate fields. Kubernetes' clients choose how the server treats such
fields (``fieldValidation``), and get warnings in the headers of the answer.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from controlplane.api.kind import Kind
from controlplane.base.errors import Code
from controlplane.kube.errors import DecodingError

__all__ = ["RequestWarnings"]

#: Limits for one warning, and for all warnings of a request together.
_WARNING_CHARS_MAX: Final = 1_024
_WARNINGS_CHARS_MAX: Final = 4_096
#: If the warnings exceed their limit together, each is shortened to this length.
_SHORTENED_CHARS: Final = 256
#: Number of unknown and duplicate fields that are reported.
_FAULTS_MAX: Final = 40


@dataclass(slots=True)
class RequestWarnings:
    """Warnings and other notes about one request, which are not part of its answer.

    Attributes:
        validation: how unknown and duplicate fields are treated: Ignore, Warn or Strict.
        unknown, repeated: the paths of such fields; None: the decoder refuses them.
        repeated_in_yaml: the messages about duplicate keys in a YAML body.
        warnings: all other warnings.
        annotations: annotations for the request's audit event.
        is_read: whether the client gets the warnings. If not, none are recorded.
    """

    validation: str = "Strict"
    unknown: list[str] | None = None
    repeated: list[str] | None = None
    warnings: list[str] = field(default_factory=list)
    annotations: dict[str, str] = field(default_factory=dict)
    is_read: bool = True
    repeated_in_yaml: list[str] = field(default_factory=list)

    def warn(self, texts: Iterable[str]) -> None:
        """Add warnings. Duplicates are dropped, and so are warnings that would no longer fit into the headers of an
        answer."""
        for text in texts if self.is_read else ():
            if _is_full(self.warnings):
                break
            if (cut := text[:_WARNING_CHARS_MAX]) not in self.warnings:
                self.warnings.append(cut)

    def annotate(self, name: str, value: str) -> None:
        """Add an annotation to the request's audit event."""
        self.annotations[name] = value

    def told(self) -> list[str]:
        """The warnings for the client. If they are too long together, all are shortened and the last are dropped."""
        texts = [*self.warnings, *(self._faults() if self.validation == "Warn" else ())]
        if sum(map(len, texts)) <= _WARNINGS_CHARS_MAX:
            return texts
        kept: list[str] = []
        for text in texts:
            if not _is_full(kept):
                kept.append(text[:_SHORTENED_CHARS])
        return kept

    def _faults(self) -> list[str]:
        unknown = [f'unknown field "{path}"' for path in dict.fromkeys(self.unknown or ())]
        repeated = [f'duplicate field "{path}"' for path in dict.fromkeys(self.repeated or ())]
        return [text[:_WARNING_CHARS_MAX] for text in (*self.repeated_in_yaml, *unknown, *repeated)[:_FAULTS_MAX]]

    def check(self, kind: Kind) -> None:
        """Raise DecodingError if the request is strict and has unknown or duplicate fields."""
        if self.validation == "Strict" and (faults := self._faults()):
            text = (
                f'{kind.kind} in version "{kind.version}" cannot be handled as a {kind.kind}: strict decoding error: '
                f"{', '.join(faults)}"
            )
            raise DecodingError(Code.INVALID_ARGUMENT, text, reason="BadRequest")


def _is_full(texts: Iterable[str]) -> bool:
    """Whether these warnings reach the limit even if they are shortened."""
    return sum(min(len(text), _SHORTENED_CHARS) for text in texts) >= _WARNINGS_CHARS_MAX
