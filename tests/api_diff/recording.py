"""Record the answers of kube-apiserver, and replay them where that program is not built.

The requests depend only on the options, the samples and earlier answers, so a run with the same options repeats them.
The exception is the check of our answers in protobuf, which only a running kube-apiserver can do.
The file has a line of JSON for each answer, with a digest of its request. ``xzless`` shows it.
"""

from __future__ import annotations

import hashlib
import json
import lzma
from collections import defaultdict, deque
from pathlib import Path

from tests.api_diff.servers import Answer, Endpoint, Request, SetUpError


def _key(request: Request) -> str:
    text = json.dumps(vars(request), sort_keys=True, default=bytes.hex)
    return f"{request.method} {request.url} {hashlib.sha256(text.encode()).hexdigest()[:8]}"


class Recorder(Endpoint):
    """Passes requests on to a server, and keeps its answers."""

    def __init__(self, server: Endpoint) -> None:
        self._server, self._key = server, ""
        self._lines: list[str] = []

    def begin(self, request: Request) -> None:
        self._key = _key(request)
        self._server.begin(request)

    def finish(self) -> Answer:
        answer = self._server.finish()
        self._lines.append(json.dumps([self._key, answer.code, answer.body, answer.warnings, answer.protobuf.hex()]))
        return answer

    def save(self, file: Path) -> None:
        file.write_bytes(lzma.compress("\n".join(self._lines).encode(), preset=6 | lzma.PRESET_EXTREME))


class Replay(Endpoint):
    """Gives the recorded answers to each request in their order."""

    def __init__(self, file: Path) -> None:
        self._file, self._key = file, ""
        self._answers: defaultdict[str, deque[Answer]] = defaultdict(deque)
        for key, code, body, warnings, protobuf in map(json.loads, lzma.decompress(file.read_bytes()).splitlines()):
            self._answers[key].append(Answer(code, body, tuple(warnings), bytes.fromhex(protobuf)))

    def begin(self, request: Request) -> None:
        self._key = _key(request)

    def finish(self) -> Answer:
        if not self._answers[self._key]:
            raise SetUpError(
                f"{self._file} has no answer to {self._key}. Either a difference has led to another request, "
                "or the cases have changed: then run `make api-diff RECORD=1`"
            )
        return self._answers[self._key].popleft()
