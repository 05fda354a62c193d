"""``-w``: the command prints changes as they happen, also after replicas have failed or the watch history is lost."""

from __future__ import annotations

import asyncio

import pytest

from controlplane.base.errors import Code
from controlplane.client.interface import ExpiredError, UnavailableError
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap
from controlplane.qd.cli import get as get_module
from controlplane.qd.cli.get import follow
from controlplane.qd.cli.objects import ObjectPrinter, ObjectQuery
from controlplane.qd.cli_common.kinds import kind_of

AWAY = UnavailableError(Code.UNAVAILABLE, "nobody there")


class ScriptEndedError(Exception):
    """Ends the endless command."""


class ScriptedHttp:
    """Answers each watch with the next of ``watches``: the names of changed objects, and errors."""

    def __init__(self, *watches):
        self.watches = list(watches)
        self.versions = []

    async def watch(self, _path, query, _accept):
        self.versions.append(query["resourceVersion"])
        if not self.watches:
            raise ScriptEndedError
        for step in self.watches.pop(0):
            if isinstance(step, Exception):
                raise step
            meta = {"name": step, "resourceVersion": f"after-{step}"}
            yield {"type": "BOOKMARK" if step == "mark" else "ADDED", "object": {"kind": "ConfigMap", "metadata": meta}}

    async def ask(self, *_):
        return {"kind": "ConfigMapList", "metadata": {"resourceVersion": "9"}, "items": [{"metadata": {"name": "all"}}]}


@pytest.fixture
def followed(monkeypatch, capsys):
    async def run(http, output="name"):
        with pytest.raises(ScriptEndedError):
            await follow(http, ObjectPrinter(output), ObjectQuery(kind_of("cm"), "default"), "1")
        return capsys.readouterr()

    monkeypatch.setattr(get_module, "_PAUSE_S", 0)
    return run


async def test_a_replica_that_goes_away_loses_and_repeats_nothing(followed):
    http = ScriptedHttp(["a"], ["b", "mark"], [])
    assert await followed(http) == ("configmap/a\nconfigmap/b\n", "")
    assert http.versions == ["1", "after-a", "after-mark", "after-mark"]


async def test_yaml_documents_are_kept_apart(followed):
    assert (await followed(ScriptedHttp(["a", "b"]), "yaml")).out.count("\n---\n") == 1


async def test_a_long_outage_is_reported_once(followed):
    said = await followed(ScriptedHttp([AWAY], [AWAY], ["a"]))
    assert said == ("configmap/a\n", "watching configmaps failed, trying again: nobody there\n")


async def test_lost_history_means_listing_again(followed):
    http = ScriptedHttp(["a", ExpiredError(Code.OUT_OF_RANGE, "too old")], ["b"])
    out, err = await followed(http)
    assert (out, "listing all again" in err) == ("configmap/a\nconfigmap/all\nconfigmap/b\n", True)
    assert http.versions[1] == "9"


def test_the_watch_of_one_object_starts_now_and_not_at_its_last_change(rig, monkeypatch):
    """Regression: after a compaction, the command reported missed changes and printed the object twice."""
    rig.put("{apiVersion: v1, kind: ConfigMap, metadata: {name: old, namespace: default}}")
    newest = rig.put("{apiVersion: v1, kind: ConfigMap, metadata: {name: new, namespace: default}}")
    started = []

    async def note(_http, _printer, chosen, version):
        started.append((chosen.fields, version))

    monkeypatch.setattr(get_module, "follow", note)
    assert rig.ok("get", "cm", "old", "-w", "-o", "name") == "configmap/old\n"
    assert started == [("metadata.name=old", newest.metadata.resourceVersion)]


def test_rows_of_the_servers_tables_stay_aligned_and_headings_come_once(rig, capsys):
    async def watch_two_changes():
        async with rig.connect_http() as http:
            chosen = ObjectQuery(kind_of("cm"), "default", as_table=True)
            watching = asyncio.create_task(follow(http, ObjectPrinter(), chosen, (await chosen.read(http))[1]))
            for name, data in (("a-long-name", {}), ("b", {"k": "v"})):
                await rig.client().create(ConfigMap(metadata={"name": name, "namespace": "default"}, data=data))
            text = ""
            while "\nb" not in text and not watching.done():
                await asyncio.sleep(0.001)
                text += capsys.readouterr().out
            watching.cancel()
            await asyncio.gather(watching, return_exceptions=True)
            return text.splitlines()

    lines = rig.do(watch_two_changes())
    assert [line.index(cell) for line, cell in zip(lines, ("DATA", "0 ", "1 "), strict=True)] == [14, 14, 14]
