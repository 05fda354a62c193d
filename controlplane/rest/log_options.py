"""Reads and validates the options of a request for a pod's log, Kubernetes' PodLogOptions."""

from __future__ import annotations

from aiohttp import web

from controlplane.base.errors import Code
from controlplane.base.formats.times import parse_time
from controlplane.kube.errors import ErrorSubject, FieldCause, InvalidError, bad_request
from controlplane.pb.quarterdeck.v1.api_pb2 import LogsRequest
from controlplane.rest.request_parsing import flag, integer

__all__ = ["logs_request"]


def logs_request(request: web.Request, namespace: str, pod: str, now_ms: int) -> LogsRequest:
    """Return the request for the pod's node.

    Raises:
        ApiError: an option cannot be parsed (400), or has an invalid value (422).
    """
    numbers = {name: integer(request, name) for name in ("tailLines", "limitBytes", "sinceSeconds")}
    since_s, since_ms = numbers["sinceSeconds"], _time_ms(request.query.get("sinceTime", ""))
    causes = []
    for name, value in numbers.items():
        if name == "sinceSeconds" and value is not None and since_ms is not None:
            why = "Forbidden: at most one of `sinceTime` or `sinceSeconds` may be specified"
            causes.append(FieldCause("[]", why, "FieldValueForbidden"))
        elif value is not None and value < (0 if name == "tailLines" else 1):
            rule = "greater than or equal to 0" if name == "tailLines" else "greater than 0"
            causes.append(FieldCause(name, f"Invalid value: {value}: must be {rule}", "FieldValueInvalid"))
    if causes:
        said = ", ".join(f"{cause.field}: {cause.message}" for cause in causes)
        text = f'PodLogOptions "{pod}" is invalid: {said if len(causes) == 1 else f"[{said}]"}'
        subject = ErrorSubject("PodLogOptions", pod)
        raise InvalidError(Code.INVALID_ARGUMENT, text, reason="Invalid", causes=causes, subject=subject)
    return LogsRequest(
        namespace=namespace,
        pod=pod,
        container=request.query.get("container", ""),
        follow=flag(request, "follow"),
        previous=flag(request, "previous"),
        timestamps=flag(request, "timestamps"),
        tail_lines=numbers["tailLines"],
        limit_bytes=numbers["limitBytes"],
        since_ms=since_ms if since_s is None else max(now_ms - since_s * 1000, 0),
    )


def _time_ms(text: str) -> int | None:
    if not text:
        return None
    try:
        time = parse_time(text)
    except ValueError as error:
        why = "must be a time such as 2026-01-31T08:00:00Z"
        raise bad_request(f"sinceTime: Invalid value: {text[:64]!r}: {why}") from error
    return max(time.seconds * 1000 + time.nanos // 10**6, 0)
