"""Alarms in the answers of the health port."""

from __future__ import annotations

import urllib.error
import urllib.request
from asyncio import to_thread

from controlplane.base.limits import MIB
from controlplane.replica import backend
from controlplane.transport.ports.http import ObservabilityServer
from tests.unit.replica.problems_support import raised


def get(url: str) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(url, timeout=60) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


async def test_an_alarm_fails_health_and_takes_no_replica_out_of_load_balancing() -> None:
    """Regression: the quota was exhausted and all writes failed, but /health and /readyz reported a healthy replica."""
    store = await raised()
    warnings = {"NOSPACE": lambda: backend.no_space_problem(store, 16 * MIB)}
    server = ObservabilityServer("127.0.0.1:0", {"leader": lambda: None}, warnings=warnings)
    await server.start()
    base = f"http://127.0.0.1:{server.port}"
    try:
        status, text = await to_thread(get, f"{base}/health")
        assert (status, '"reason": "ALARM NOSPACE: the store is full' in text) == (503, True)
        assert (await to_thread(get, f"{base}/health?exclude=NOSPACE"))[0] == 200  # etcd behaves the same
        assert await to_thread(get, f"{base}/readyz") == (200, "ok")
        status, text = await to_thread(get, f"{base}/readyz?verbose")
        assert (status, "[!]NOSPACE alarm: the store is full" in text) == (200, True)
    finally:
        await server.stop()
