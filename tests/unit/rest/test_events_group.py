"""Events in the group events.k8s.io: the same objects as the core Events, with other field names."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from controlplane.pb.k8s.events_v1_pb2 import Event
from controlplane.pb.k8s.runtime_pb2 import TypeMeta, Unknown
from tests.unit.rest.server_support import TABLE, Site

NEW = "/apis/events.k8s.io/v1/namespaces/default/events"
CORE = "/api/v1/namespaces/default/events"
STRATEGIC = "application/strategic-merge-patch+json"
#: An Event as client-go's event recorder sends it.
DOCKED: dict[str, Any] = {
    "metadata": {"name": "ship.1", "namespace": "default"},
    "eventTime": "2026-12-24T10:00:00.000000Z",
    "reportingController": "example.com/dock",
    "reportingInstance": "dock-1",
    "action": "Docking",
    "reason": "Docked",
    "type": "Normal",
    "regarding": {"kind": "Pod", "name": "ship", "namespace": "default"},
    "note": "the ship is at the pier",
}
#: An Event as older recorders send it.
SAILED = {
    "metadata": {"name": "ship.2", "namespace": "default"},
    "involvedObject": {"kind": "Pod", "name": "ship", "namespace": "default"},
    "reason": "Sailed",
    "message": "the ship is at sea",
    "source": {"component": "dock", "host": "n1"},
    "firstTimestamp": "2026-12-24T11:00:00Z",
    "lastTimestamp": "2026-12-24T12:00:00Z",
    "count": 3,
    "type": "Warning",
}


async def test_an_event_of_the_new_group_is_a_core_event(site: Site) -> None:
    status, made = await site.ask("POST", NEW, DOCKED)
    assert status == 201, made
    assert made["apiVersion"] == "events.k8s.io/v1"
    assert made.items() >= {key: value for key, value in DOCKED.items() if key != "metadata"}.items()
    assert "generation" not in made["metadata"]
    _, core = await site.ask("GET", f"{CORE}/ship.1")
    assert (core["apiVersion"], core["message"]) == ("v1", "the ship is at the pier")
    assert (core["involvedObject"], core["reportingComponent"]) == (DOCKED["regarding"], "example.com/dock")
    assert core["metadata"] == made["metadata"]
    assert (await site.ask("GET", f"{NEW}/ship.1"))[1] == made


async def test_a_core_event_has_deprecated_fields_in_the_new_group(site: Site) -> None:
    assert (await site.ask("POST", CORE, SAILED))[0] == 201
    _, listed = await site.ask("GET", NEW)
    assert (listed["kind"], listed["apiVersion"]) == ("EventList", "events.k8s.io/v1")
    (event,) = listed["items"]
    assert event["note"] == "the ship is at sea"
    assert event["deprecatedSource"] == {"component": "dock", "host": "n1"}
    assert event["deprecatedFirstTimestamp"] == "2026-12-24T11:00:00Z"
    assert (event["deprecatedLastTimestamp"], event["deprecatedCount"]) == ("2026-12-24T12:00:00Z", 3)


async def test_a_recorder_counts_a_series_with_patches(site: Site) -> None:
    await site.ask("POST", NEW, DOCKED)
    series = {"count": 2, "lastObservedTime": "2026-12-24T10:05:00.000000Z"}
    status, patched = await site.ask("PATCH", f"{NEW}/ship.1", {"series": series}, STRATEGIC)
    assert (status, patched["series"]) == (200, series)
    assert (await site.ask("GET", f"{CORE}/ship.1"))[1]["series"] == series
    status, refused = await site.ask("PATCH", f"{NEW}/ship.1", {"note": "another"}, STRATEGIC)
    assert (status, refused["details"]["causes"][0]["field"]) == (422, "message")


async def test_labels_of_a_core_event_can_be_changed_in_the_new_group(site: Site) -> None:
    await site.ask("POST", CORE, SAILED)
    status, patched = await site.ask("PATCH", f"{NEW}/ship.2", {"metadata": {"labels": {"a": "b"}}}, STRATEGIC)
    assert status == 200, patched
    _, core = await site.ask("GET", f"{CORE}/ship.2")
    assert core["metadata"]["labels"] == {"a": "b"}
    assert core.items() >= {key: value for key, value in SAILED.items() if key != "metadata"}.items()


async def test_a_watch_in_one_group_shows_writes_and_deletions_in_the_other(site: Site) -> None:
    async with site.http.get(site.url(f"{NEW}?watch=true")) as answer:
        await site.ask("POST", CORE, SAILED)
        assert (await site.ask("DELETE", f"{CORE}/ship.2"))[0] == 200
        async with asyncio.timeout(5):
            seen = [json.loads(await answer.content.readline()) for _ in range(2)]
    assert [(one["type"], one["object"]["note"]) for one in seen] == [
        ("ADDED", "the ship is at sea"), ("DELETED", "the ship is at sea"),
    ]  # fmt: skip


async def test_an_event_is_deleted_in_both_groups(site: Site) -> None:
    await site.ask("POST", CORE, SAILED)
    assert (await site.ask("DELETE", f"{NEW}/ship.2"))[0] == 200
    assert (await site.ask("GET", f"{CORE}/ship.2"))[0] == 404


async def test_events_are_selected_by_the_object_that_they_regard(site: Site) -> None:
    await site.ask("POST", CORE, SAILED)
    for name, count in (("ship", 1), ("boat", 0)):
        _, listed = await site.ask("GET", f"{NEW}?fieldSelector=regarding.name%3D{name},type%3DWarning")
        assert len(listed["items"]) == count


async def test_the_tables_of_both_groups_are_equal(site: Site) -> None:
    await site.ask("POST", CORE, SAILED)
    tables = [(await site.ask("GET", path, accept=TABLE))[1] for path in (CORE, NEW)]
    assert tables[0]["columnDefinitions"] == tables[1]["columnDefinitions"]
    assert tables[0]["rows"][0]["cells"] == tables[1]["rows"][0]["cells"]


async def test_a_recorder_may_send_protobuf(site: Site) -> None:
    """The kube-scheduler sends its Events in this format."""
    event = Event(reportingController="example.com/dock", reportingInstance="dock-1", action="Docking", reason="Docked")
    event.metadata.name, event.note, event.type = "ship.3", "the ship is at the pier", "Normal"
    event.regarding.name = "ship"
    event.eventTime.seconds = 1_800_000_000
    for empty in (event.deprecatedFirstTimestamp, event.deprecatedLastTimestamp, event.deprecatedSource):
        empty.SetInParent()
    event.deprecatedCount = 0
    wrapped = Unknown(typeMeta=TypeMeta(apiVersion="events.k8s.io/v1", kind="Event"), raw=event.SerializeToString())
    body = b"k8s\0" + wrapped.SerializeToString()
    status, made = await site.ask("POST", NEW, body, "application/vnd.kubernetes.protobuf")
    assert (status, made.get("note")) == (201, "the ship is at the pier"), made


@pytest.mark.parametrize(
    ("changed", "field"),
    [
        ({"eventTime": None}, "eventTime"),
        ({"reportingController": ""}, "reportingController"),
        ({"action": "x" * 129}, "action"),
        ({"note": "x" * 1_025}, "message"),
        ({"type": "Odd"}, "type"),
        ({"series": {"count": 1, "lastObservedTime": "2026-12-24T10:00:00.000000Z"}}, "series.count"),
        ({"deprecatedCount": 2}, "count"),
    ],
)
async def test_new_events_are_checked_more_strictly(site: Site, changed: dict[str, Any], field: str) -> None:
    status, answer = await site.ask("POST", NEW, {**DOCKED, **changed})
    assert (status, {cause["field"] for cause in answer["details"]["causes"]}) == (422, {field})
