"""A request, probe or command that gets no answer never counts as a success."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from chaos.agent.orders import Orders
from chaos.cluster import commands
from chaos.run import app_probes, probes, steady_state
from chaos.workload import fresh, urls
from chaos.workload.bystanders import Bystanders
from chaos.workload.fleet import FleetClients
from chaos.workload.plain import PlainClients
from chaos.workload.url_client import RequestError, UrlClient
from controlplane.base.clock import ManualClock
from controlplane.base.errors import Code, QuarterdeckError, StatusError
from tests.fakes.hanging import in_virtual_time, never, silence_http

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(("is_write", "outcome"), [(True, "info"), (False, "fail")])
def test_an_unanswered_write_of_a_plain_client_is_unknown_and_such_a_read_fails(is_write: bool, outcome: str) -> None:
    clients = MagicMock(_timeout_s=2)
    in_virtual_time(PlainClients._record(clients, "etcd", never, is_write=is_write))
    assert clients._recorder.op.call_args.args[0].outcome == outcome


def test_an_unanswered_request_of_a_bystander_fails() -> None:
    assert in_virtual_time(Bystanders._limited(MagicMock(_timeout_s=2), never, 1)) == "no answer in 2 s"


@pytest.fixture
def fleet(monkeypatch: pytest.MonkeyPatch) -> MagicMock:
    silence_http(monkeypatch)
    clients = MagicMock(_timeout_s=2, _acknowledged=[b"row"])
    clients._request = partial(FleetClients._request, clients)
    return clients


def test_rows_that_cannot_be_read_in_time_do_not_count_as_complete(fleet: MagicMock) -> None:
    assert in_virtual_time(FleetClients.count_rows(fleet)) is None


def test_an_unanswered_patch_fails(fleet: MagicMock) -> None:
    assert in_virtual_time(FleetClients._patch(fleet, 1)) == "no answer within 2 s"


def test_a_new_connection_without_an_answer_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(UrlClient, "connect", never)
    assert in_virtual_time(fresh.fetch("127.0.0.1", 1, timeout_s=2)) == "no answer within 2 s"


def test_an_unanswered_request_for_a_url_fails() -> None:
    async def request() -> None:
        async with urls._limited(2):
            await never()

    with pytest.raises(RequestError, match="no answer within 2 s"):
        in_virtual_time(request())


def test_pods_are_not_counted_while_the_api_does_not_answer() -> None:
    with pytest.raises(QuarterdeckError, match="the API did not answer"):
        in_virtual_time(probes.require_api(SimpleNamespace(cluster=MagicMock(patiently=never))))


def test_a_probe_of_the_steady_state_without_an_answer_is_not_tolerated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steady_state, "ask", never)
    played = MagicMock(activity=MagicMock(runs_commands=False), output=None)
    in_virtual_time(steady_state.SteadyStateWatch._ask(MagicMock(_on_miss=None, _answer_s=2), played))
    assert (played.status, played.tolerated) == ("failed", False)


async def test_a_check_that_does_not_end_fails() -> None:
    assert "did not end" in await app_probes.run_check("exec sleep 600", {"PATH": "/usr/bin:/bin"}, 0)


def test_a_qd_command_that_does_not_end_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    process = MagicMock(communicate=never, returncode=0)  # it has ended, but a child holds its output open
    monkeypatch.setattr(asyncio, "create_subprocess_exec", AsyncMock(return_value=process))
    assert "did not end" in in_virtual_time(commands.run_qd(MagicMock(), "status"))


def test_the_chaos_agent_kills_a_start_command_that_hangs(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Regression: the command kept running, and the error had no reason, because a TimeoutError is an OSError."""
    killed = asyncio.Event()
    child = SimpleNamespace(wait=killed.wait, kill=killed.set)
    monkeypatch.setattr(asyncio, "create_subprocess_exec", AsyncMock(return_value=child))
    orders = Orders(MagicMock(state_dir=tmp_path), ManualClock(), note=print)
    monkeypatch.setattr(orders, "stat", lambda _: (0, None))
    with pytest.raises(StatusError, match="did not finish") as raised:
        in_virtual_time(orders._start(SimpleNamespace(name="r1", start=["start-r1"])))
    assert (raised.value.code, killed.is_set()) == (Code.DEADLINE_EXCEEDED, True)
