"""Decides whether the applications serve.

The console sends no requests to applications. Its evidence is what the cluster reports: a Service serves if it has a
ready endpoint, and a Deployment, StatefulSet or DaemonSet serves if it has a ready pod.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from controlplane.base.formats.wording import counted, some_of
from controlplane.diagnosis.workload import natural
from controlplane.qd.console.rows import BAD, GOOD, IDLE, UNSURE, Row
from controlplane.qd.console.services import API_SERVICE, ENDPOINTS_UNKNOWN

__all__ = ["applications_view", "unknown"]

_NAMED_MAX: Final = 3


def applications_view(services: Sequence[Row], workloads: Sequence[Row], unread: Sequence[str] = ()) -> dict[str, Any]:
    """The section ``applications``.

    Args:
        unread: the resources that the user may not read.

    Returns:
        ``serve`` is ``yes``, ``partly``, ``no``, ``none`` if there is no application, or ``unknown``. ``why`` has the
        facts, and ``evidence`` says how they were found.
    """
    services = [row for row in services if row["name"] != API_SERVICE]
    hidden = [row for row in services if row["status"] == ENDPOINTS_UNKNOWN]
    services = [row for row in services if row["state"] != IDLE]
    servers = [row for row in workloads if row["kind"] != "Job" and row["wanted"]]
    down = [row for row in services if row["state"] == BAD] + [row for row in servers if not row["ready"]]
    if down:
        # Ready pods do not help the clients of a Service that is down.
        is_up = any(row["state"] != BAD for row in services) or any(
            row["ready"] and not any(one["name"] == row["name"] for one in down) for row in servers
        )
        return _view("partly" if is_up else "no", BAD, f"Down: {_named(down)}.")
    if unread:
        return unknown(f"You may not read {', '.join(unread)}.")
    if hidden:
        return unknown(f"You may not read the endpoints of {_named(hidden)}.")
    if not services and not servers:
        return _view("none", IDLE, "No Service or workload should run.") | {"evidence": ""}
    if short := [row for row in servers if row["ready"] < row["wanted"]]:
        return _view("yes", UNSURE, f"With too few pods: {_named(short)}.")
    parts = [counted(len(rows), noun) for rows, noun in ((services, "Service"), (servers, "workload")) if rows]
    return _view("yes", GOOD, f"{' and '.join(parts)} {'is' if len(services) + len(servers) == 1 else 'are'} ready.")


def unknown(why: str) -> dict[str, Any]:
    """The section ``applications`` if there is no current evidence."""
    return _view("unknown", UNSURE, why) | {"evidence": ""}


def _view(serve: str, state: str, why: str) -> dict[str, Any]:
    evidence = "Judged by ready endpoints and pods, not by requests."
    return {"serve": serve, "state": state, "why": why, "evidence": evidence}


def _named(rows: Sequence[Row]) -> str:
    """Name the first applications. A Service and its workload often have the same name."""
    names = sorted({row["name"].removeprefix("default/") for row in rows}, key=natural)
    return some_of(names, _NAMED_MAX)
