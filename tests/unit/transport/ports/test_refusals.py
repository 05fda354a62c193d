"""Log messages about connections that fail in their TLS handshake."""

from __future__ import annotations

import logging

import pytest
from prometheus_client import REGISTRY

from controlplane.base.clock import ManualClock
from controlplane.transport.ports.listener import Refusals


def counted(port: str) -> float:
    return REGISTRY.get_sample_value("quarterdeck_tls_handshakes_refused_total", {"port": port}) or 0.0


def test_each_is_counted_and_few_are_logged(caplog: pytest.LogCaptureFixture) -> None:
    clock = ManualClock()
    refusals = Refusals("test", clock)
    before = counted("test")
    for _ in range(1_000):
        refusals.note("127.0.0.1:7", "no certificate")
        clock.advance(0.011)
    assert counted("test") - before == 1_000
    lines = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    assert len(lines) == 2
    assert "port=test remote=127.0.0.1:7 reason='no certificate'" in lines[0]
    assert lines[1].endswith("more=909")
