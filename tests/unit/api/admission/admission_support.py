"""Helpers that ``test_admission`` shares with other test files."""

from __future__ import annotations

import asyncio
import base64
import json
from collections.abc import Callable, Mapping
from typing import Any

from controlplane.api.admission.reviews import Admission
from controlplane.api.extensions.admission_match import Webhook, webhook_of

Request = Mapping[str, Any]
Response = dict[str, Any]
YES: Response = {"allowed": True}


def rule(*resources: str, operations: str = "*", group: str = "*", version: str = "*") -> dict[str, Any]:
    return {
        "operations": operations.split(),
        "apiGroups": [group],
        "apiVersions": [version],
        "resources": list(resources),
    }


def patch(*operations: tuple[Any, ...]) -> Response:
    """A response with a JSON patch. Each operation has a name, a path, and possibly a value."""
    listed = [dict(zip(("op", "path", "value"), one, strict=False)) for one in operations]
    return {**YES, "patchType": "JSONPatch", "patch": base64.b64encode(json.dumps(listed).encode()).decode()}


class Hooks:
    """Webhooks that are functions from request to response."""

    def __init__(self, known_to: Admission) -> None:
        self.asked: list[tuple[str, Request]] = []
        self.called, self.go_on = asyncio.Event(), asyncio.Event()
        self.go_on.set()
        self._admission = known_to
        self._answers: dict[str, Callable[[Request], Response]] = {}
        self._known: list[Webhook] = []
        known_to.connect(self._call)

    def add(
        self,
        name: str,
        answer: Callable[[Request], Response],
        *rules: dict[str, Any],
        mutates: bool = False,
        **said: Any,
    ) -> None:
        self._answers[name] = answer
        entry = {"name": name, "clientConfig": {"url": f"https://{name}/x"}, "admissionReviewVersions": ["v1"]}
        self._known.append(webhook_of({**entry, "rules": rules or [rule("configmaps")], **said}, mutates=mutates))
        self._admission.set(
            [one for one in self._known if one.mutates], [one for one in self._known if not one.mutates]
        )

    async def _call(self, webhook: Webhook, body: bytes) -> bytes:
        review = json.loads(body)
        request = review["request"]
        self.asked.append((webhook.name, request))
        self.called.set()
        await self.go_on.wait()
        response = self._answers[webhook.name](request)
        return json.dumps({**review, "request": None, "response": {"uid": request["uid"], **response}}).encode()

    @property
    def names(self) -> list[str]:
        return [name for name, _ in self.asked]


def no(message: str = "", **status: Any) -> Response:
    return {"allowed": False, "status": {"message": message, **status}}
