"""In the control plane, a wait that ends without an answer never gives the good verdict."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from controlplane.api.admission import reviews as admission
from controlplane.api.nodes.reporter import SessionReporter
from controlplane.base.clock import SystemClock
from controlplane.base.errors import Code, StatusError
from controlplane.base.rand import SeededRand
from controlplane.base.timing.patience import Patience
from controlplane.client.reviews import ReviewError, Reviews, Subject
from controlplane.cloud.machines import _is_refusal
from controlplane.diagnosis.symptoms import symptom_of
from controlplane.etcd.lessor import Lessor
from controlplane.external_etcd.leadership import ReplicaLease
from controlplane.external_etcd.mirrored_kv import MirroredKV
from controlplane.network import commands
from controlplane.pb.quarterdeck.internal.v1.manager_pb2 import ManagerRequest
from controlplane.replica.appointment import Appointer
from tests.fakes.hanging import in_virtual_time, never, silence_http
from tests.unit.node.virtual import VirtualClock

pytestmark = pytest.mark.quick


def test_a_read_that_etcd_never_confirms_is_not_answered_from_the_mirror() -> None:
    async def read() -> int:
        return await MirroredKV(MagicMock(current_revision=never), MagicMock(failure=None), SystemClock()).barrier()

    with pytest.raises(StatusError, match="has not confirmed the read in time"):
        in_virtual_time(read())


async def test_a_lease_in_etcd_counts_from_the_request_however_late_the_answer_is() -> None:
    clock = VirtualClock()

    async def grant(_request: object) -> SimpleNamespace:
        clock.advance(10)
        return SimpleNamespace(ID=1, TTL=10)

    kv = AsyncMock(lease_grant=grant)
    kv.lease_keep_alive.return_value.TTL = 0
    lease = ReplicaLease(kv, ttl_s=10, clock=clock)
    await lease.take()
    keeping = asyncio.create_task(lease.keep())
    await clock.run_for(10)
    assert await keeping == "not renewed in time"


def test_a_lease_is_not_renewed_while_the_outcome_of_its_expiry_stays_unknown() -> None:
    async def renew() -> int:
        lessor = MagicMock()
        lessor._leading().expiring = {1: asyncio.get_running_loop().create_future()}
        return await Lessor._renew(lessor, 1)

    with pytest.raises(StatusError) as raised:
        in_virtual_time(renew())
    assert raised.value.code is Code.UNAVAILABLE


async def test_a_replica_whose_reports_reach_no_leader_begins_to_investigate(monkeypatch: pytest.MonkeyPatch) -> None:
    clock, group = VirtualClock(), MagicMock()
    reporter = SessionReporter(group, MagicMock(report_interval_ms=500), clock, slack_s=float, on_change=print)
    monkeypatch.setattr(reporter, "_investigation", investigation := MagicMock(return_value=[]))
    watching = asyncio.create_task(reporter.watch())
    await clock.run_for(1)
    watching.cancel()
    await asyncio.wait([watching])
    investigation.assert_called_once()


def test_a_manager_whose_replica_does_not_answer_has_no_state() -> None:
    group = MagicMock(call=never)
    group.status().members = [SimpleNamespace(name="r2")]
    appointer = MagicMock(_group=group, _clock=SystemClock(), _patience=Patience(longest_s=10))
    assert in_virtual_time(Appointer._ask(appointer, "r2", ManagerRequest())) is None


def test_a_webhook_that_never_answers_has_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "review_of", MagicMock())
    caller = MagicMock(_rand=SeededRand(1), _can_call=AsyncMock(), _call=never)
    answer, why = in_virtual_time(admission.Admission._answer(caller, MagicMock(), MagicMock(), b"", b"", 10))
    assert (answer, why.endswith("context deadline exceeded")) == (None, True)


def test_a_review_that_no_replica_answers_allows_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    silence_http(monkeypatch)
    with pytest.raises(ReviewError, match="timeout"):
        in_virtual_time(Reviews(["127.0.0.1:1"], MagicMock()).allows(Subject("user", ()), {}))


def test_a_process_that_accepts_a_request_and_never_answers_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    silence_http(monkeypatch)
    assert "the process hangs" in in_virtual_time(symptom_of("127.0.0.1:1"))


def test_a_purchase_without_an_answer_is_not_taken_for_refused() -> None:
    assert (_is_refusal(TimeoutError()), _is_refusal(ValueError())) == (False, True)


def test_rules_do_not_count_as_loaded_if_nft_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commands, "run_program", never)
    with pytest.raises(OSError, match="took too long"):
        in_virtual_time(commands.load_rules_async(""))
