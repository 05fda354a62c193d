"""The probe ``promql``, which asks a Prometheus for one number."""

from __future__ import annotations

import json
import math

from chaos.cluster.undo import DeviationError, ImpossibleError
from chaos.experiment.providers import HttpCall
from chaos.judge.urls import shown_url
from chaos.run.http_provider import send
from chaos.run.trial import Trial

__all__ = ["promql"]


async def promql(trial: Trial, url: str, query: str, timeout_s: float = 10.0) -> float:
    """Return the current value of a query.

    Raises:
        DeviationError: the result is not exactly one finite number, or has warnings. Missing data must never satisfy a
            tolerance.
        ImpossibleError: the query is invalid.
    """
    server, endpoint = f"Prometheus at {shown_url(url)}", f"{url.rstrip('/')}/api/v1/query"
    answer = await send(trial, HttpCall(server, endpoint, "GET", {}, {"query": query}, (timeout_s, timeout_s), True, 0))
    try:
        body = json.loads(answer["body"]) if isinstance(answer["body"], str) else answer["body"]
        if body["status"] != "success" and body.get("errorType") == "bad_data":
            raise ImpossibleError(f"{server} refused the query: {body['error']!r:.300}")
        if body["status"] != "success":
            raise DeviationError(f"{server} refused the query: {body['error']!r:.300}")
        if body.get("warnings"):  # Thanos reports unreachable stores only in this way
            raise DeviationError(f"{server} warns, so the data may be incomplete: {body['warnings']!r:.300}")
        kind, result = body["data"]["resultType"], body["data"]["result"]
        if kind not in ("scalar", "vector"):
            raise DeviationError(f"the query gives a {kind!r:.20}, but it must give one number")
        values = [float(result[1])] if kind == "scalar" else [float(series["value"][1]) for series in result]
    except (LookupError, TypeError, ValueError, RecursionError) as error:
        raise DeviationError(f"{server} answered with status {answer['status']} and no number; check url") from error
    if not values:
        raise DeviationError("the query found no series; if that means zero, append `or vector(0)`")
    if len(values) > 1:
        raise DeviationError(f"the query found {len(values)} series; combine them with min(), max() or sum()")
    if not math.isfinite(values[0]):
        raise DeviationError(f"the query gives {values[0]}, perhaps because it divides by zero")
    return values[0]
