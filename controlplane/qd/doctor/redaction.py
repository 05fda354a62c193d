"""Removes secrets from text.

Quarterdeck's own messages quote no secrets. But flags contain some, and messages of pods and webhooks can contain any
text. So this module removes the known secret values, and everything that has the form of a credential.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterable, Iterator
from typing import Final
from urllib.parse import quote

__all__ = ["Redactor"]

_REMOVED: Final = "[removed]"
#: Shorter values, such as "true", occur in text that has nothing to do with them.
_SECRET_CHARS_MIN: Final = 6
_WORD: Final = re.compile(r"\w+")
_NAME: Final = (
    r"[\w.-]{0,40}(?:pass(?:word|wd|phrase)|secret|token|credentials?|(?:api|access|secret|private)[-_]?key|signature)"
)
#: The first group of each pattern stays.
_FORMS: Final = tuple(
    re.compile(pattern, re.DOTALL | re.IGNORECASE)
    for pattern in (
        r"()-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\Z)",
        r"()\bAGE-SECRET-KEY-1\w+",
        r"()\beyJ[\w-]{8,}\.[\w-]{8,}\.[\w-]*",  # JSON web tokens
        r"()\b[a-z2-7]{6}\.[a-z2-7]{26}\.[a-z2-7]{52,56}\b",  # tokens of `qd join`
        r"()\b[a-z0-9]{6}\.[a-z0-9]{16}\b",  # tokens of kubeadm
        r"(://)[^/\s]{1,500}(?=@)",
        r"""(://)[^/\s:\[]{1,200}:(?!\d{1,5}\b)[^\s"']{1,500}(?=@)""",  # the secret keys of S3 contain slashes
        r"(\bpassword: )[^\s\"']+",
        r"(\b(?:bearer|basic) )[\w.~+/=-]{12,}",
        # Quotes stay, so that JSON remains valid.
        rf"""((?<![\w.-]){_NAME}(?:=|["']: ?)["']?)(?:(?<=")[^"\n]+|(?<=')[^'\n]+|[^\s,&"']+)""",
        rf"((?<![\w.-])--{_NAME}[\"',]*\s+[\"']?)[^\s\"']+",
    )
)


class Redactor:
    """Removes the ``secrets``, also their single lines and encoded forms, and all text that looks secret."""

    def __init__(self, secrets: Iterable[bytes]) -> None:
        forms = {form for secret in secrets if len(secret) >= _SECRET_CHARS_MIN for form in _forms_of(secret)}
        #: Each form of a secret, with its longest word.
        self._secrets = {
            form: max(_WORD.findall(form), key=len, default="") for form in forms if len(form) >= _SECRET_CHARS_MIN
        }

    def clean(self, text: str) -> str:
        """Return the text without secrets."""
        parts: list[str] = []
        kept_from = 0
        for start, end in sorted(self._places(text)):
            if start > kept_from or not parts:
                parts += [text[kept_from:start], _REMOVED]
            kept_from = max(kept_from, end)
        return "".join((*parts, text[kept_from:]))

    def _places(self, text: str) -> Iterator[tuple[int, int]]:
        """Yield the start and end of each secret. All are found before any is removed, because they may overlap."""
        for form in _FORMS:
            yield from ((found.end(1), found.end()) for found in form.finditer(text))
        # A log repeats its words. Searching these first saves minutes if the cluster has thousands of Secrets.
        words = " ".join(set(_WORD.findall(text)))
        for secret, word in self._secrets.items():
            start = text.find(secret) if word in words else -1
            while start >= 0:
                yield start, start + len(secret)
                start = text.find(secret, start + len(secret))


def _forms_of(secret: bytes) -> Iterator[str]:
    text = secret.decode(errors="replace")
    yield from map(str.strip, (text, *text.splitlines()))
    yield from (quoted[1:-1] for quoted in (repr(text), json.dumps(text), json.dumps(text, ensure_ascii=False)))
    yield from (base64.b64encode(secret).decode(), quote(secret, safe=""))
