"""HTTP requests pass flow control."""

from __future__ import annotations

from dataclasses import replace

from controlplane.api.flow.report import DUMP_PREFIX, CallerLoads
from controlplane.base.clock import ManualClock
from controlplane.rest import flow
from tests.unit.rest.server_support import Site
from tests.waiting import eventually

MAPS = "/api/v1/namespaces/default/configmaps"


async def test_an_answer_names_its_flow_schema_and_frees_its_seat() -> None:
    async with Site() as site:
        for path in (MAPS, f"{MAPS}/missing", "/apis"):
            async with site.http.get(site.url(path)) as answer:
                await answer.read()
                assert "X-Kubernetes-PF-FlowSchema-UID" in answer.headers
        level = site.api._flow._control.levels["exempt"]
        await eventually(lambda: not level.seats, timeout_s=30)
        assert level.dispatched == 3


async def test_a_refused_write_has_no_effect_and_its_caller_is_named() -> None:
    async with Site() as site:
        control = site.api._flow._control
        loads, level = CallerLoads(control, ManualClock()), control.levels["exempt"]
        limits, level.limits = level.limits, replace(level.limits, nominal_seats=0, seats_max=0)
        control._scale_levels()
        async with site.http.post(site.url(MAPS), json={"metadata": {"name": "a"}}) as answer:
            assert (answer.status, (await answer.json())["reason"]) == (429, "TooManyRequests")
            assert int(answer.headers["Retry-After"]) >= 1
        level.limits = limits
        control._scale_levels()
        assert (await site.ask("GET", f"{MAPS}/a"))[0] == 404
        noisiest = loads.noisiest(1)[0]
        assert (noisiest.caller, noisiest.operation) == ("system:unsecured", "create configmaps")
        assert noisiest.refused > 0


async def test_a_caller_cannot_open_more_watches_than_the_limit(monkeypatch) -> None:
    monkeypatch.setattr(flow, "_STREAMS_MAX", 1)
    monkeypatch.setattr(flow, "_FEW_STREAMS", 1)
    async with Site() as site, site.http.get(site.url(f"{MAPS}?watch=true")) as first:
        assert first.status == 200
        assert (await site.ask("GET", f"{MAPS}?watch=true"))[0] == 429


async def test_the_debug_path_lists_the_priority_levels() -> None:
    async with Site() as site, site.http.get(site.url(f"{DUMP_PREFIX}dump_priority_levels")) as answer:
        names = [line.partition(",")[0] for line in (await answer.text()).splitlines()]
    assert names[:4] == ["PriorityLevelName", "catch-all", "exempt", "global-default"]
