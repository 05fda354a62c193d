"""Removes secrets from text.

Quarterdeck's own messages quote no secrets. But flags contain some, and messages of pods and webhooks can contain any
text. So this module removes the known secret values, and everything that has the form of a credential.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterable
from typing import Final

__all__ = ["Redactor"]

_REMOVED: Final = "[removed]"
#: Shorter values, such as "true", occur in text that has nothing to do with them.
_SECRET_CHARS_MIN: Final = 6
_NAME: Final = r"[\w.-]{0,40}(?:password|passwd|secret|token|credentials?|api[-_]?key|access[-_]?key|signature)"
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
        r"(\b(?:bearer|basic) )[\w.~+/=-]{12,}",
        # Quotes stay, so that JSON remains valid.
        rf"""((?<![\w.-]){_NAME}(?:=|["']: ?)["']?)(?:(?<=")[^"\n]+|(?<=')[^'\n]+|[^\s,&"']+)""",
        rf"((?<![\w.-])--{_NAME}[\"',]*\s+[\"']?)[^\s\"']+",
    )
)


class Redactor:
    """Removes the ``secrets``, also single lines of them and their Base64 forms, and all text that looks secret."""

    def __init__(self, secrets: Iterable[bytes]) -> None:
        forms = set()
        for secret in secrets:
            text = secret.decode(errors="replace")
            forms |= {text.strip(), *map(str.strip, text.splitlines()), repr(text)[1:-1]}
            forms.add(json.dumps(text, ensure_ascii=False)[1:-1])
            forms.add(base64.b64encode(secret).decode() if len(secret) >= _SECRET_CHARS_MIN else "")
        self._secrets = sorted((form for form in forms if len(form) >= _SECRET_CHARS_MIN), key=len, reverse=True)

    def clean(self, text: str) -> str:
        """Return the text without secrets."""
        for form in _FORMS:
            text = form.sub(rf"\1{_REMOVED}", text)
        for secret in self._secrets:
            text = text.replace(secret, _REMOVED)
        return text
