"""By default, the pause of a backup neither ends a leader's lease nor fails a probe."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from controlplane.base.clock import ManualClock
from controlplane.pb.k8s.core_v1_pb2 import Pod, Probe
from node.backup import hooks
from node.backup.pause import PatientProber, PausedContainers
from node.kubelet.probes import RealProber

#: Kubernetes' leader election, with the defaults that CloudNativePG uses.
RENEW_DEADLINE_S = 10
RETRY_PERIOD_S = 2


@pytest.mark.parametrize("annotations", [{}, {hooks.PAUSE_LIMIT: "soon"}, {hooks.PAUSE_LIMIT: "0s"}])
def test_a_paused_leader_has_time_for_another_renewal(annotations):
    limit_s = hooks.pause_limit_s(Pod(metadata={"annotations": annotations}))
    assert 0 < limit_s < RENEW_DEADLINE_S - 2 * RETRY_PERIOD_S


async def test_a_probe_that_a_pause_has_disturbed_is_repeated_after_the_pause(monkeypatch):
    pauses, clock, results = PausedContainers(), ManualClock(), asyncio.Queue()
    monkeypatch.setattr(RealProber, "check", lambda *_: results.get())
    probing = asyncio.create_task(PatientProber(Mock(), pauses, clock).check(Probe(), Mock(container_id="c")))
    await asyncio.sleep(0)
    with pauses.marking([Mock(id="c")]):
        results.put_nowait("timed out")
        results.put_nowait("healthy")
        await asyncio.sleep(0)
        assert not probing.done()
    clock.advance(1)
    assert await probing == "healthy"
