"""Backup storage in a directory and in a bucket: objects are complete or absent, and credentials are never shown."""

from __future__ import annotations

import asyncio
import gc
import json
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread

import pytest

from controlplane.base.errors import ConfigError, StorageError
from controlplane.base.limits import MIB
from controlplane.recovery import object_store
from controlplane.recovery import object_store as objects_module
from controlplane.recovery.backup_check import audit
from controlplane.recovery.config import KeepRules
from controlplane.recovery.object_store import OPTIONS_VARIABLE, BackupStorage, open_objects
from controlplane.recovery.point_in_time import materialize
from controlplane.recovery.pruning import prune
from controlplane.recovery.repository import Repository
from tests.unit.recovery.support import CLUSTER, NAME, Life


@pytest.fixture(params=["directory", "memory", pytest.param("s3", marks=pytest.mark.slow)])
def store(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> BackupStorage:
    if request.param == "directory":
        return open_objects(str(tmp_path / "place"))
    if request.param == "memory":
        return open_objects(f"memory://{tmp_path.name}/place", scratch=tmp_path)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "test")
    endpoint = request.getfixturevalue("s3")
    return open_objects(
        f"s3://backups/{tmp_path.name}?endpoint_url={endpoint}&region=us-east-1", scratch=tmp_path / "scratch"
    )


def put(store: BackupStorage, name: str, data: bytes) -> None:
    with store.writing(name) as file:
        file.write(data)


def test_what_is_written_is_listed_read_fetched_and_removed(store: BackupStorage, tmp_path: Path) -> None:
    assert (store.listing("c1/log"), store.folders()) == ([], [])
    put(store, "c1/log/b", b"second")
    put(store, "c1/log/a", b"first")
    put(store, "c2/log/z", b"")
    assert [(stored.name, stored.size) for stored in store.listing("c1/log")] == [("a", 5), ("b", 6)]
    assert store.folders() == ["c1", "c2"]
    assert store.read("c1/log/a") == b"first"
    store.fetch("c1/log/b", tmp_path / "fetched")
    assert (tmp_path / "fetched").read_bytes() == b"second"
    put(store, "c1/log/a", b"anew")
    assert store.read("c1/log/a") == b"anew"
    store.remove("c1/log/a")
    store.remove("c1/log/a")
    assert [stored.name for stored in store.listing("c1/log")] == ["b"]


def test_what_is_broken_off_never_was(store: BackupStorage) -> None:
    put(store, "c1/log/a", b"before")

    def die() -> None:
        with store.writing("c1/log/a") as file:
            file.write(b"half")
            raise RuntimeError

    with pytest.raises(RuntimeError):
        die()
    assert store.read("c1/log/a") == b"before"
    assert [stored.name for stored in store.listing("c1/log")] == ["a"]


def test_what_is_not_there_is_said_with_its_place(store: BackupStorage, tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="c1/gone"):
        store.read("c1/gone")
    with pytest.raises(StorageError, match="c1/gone"):
        store.fetch("c1/gone", tmp_path / "x")


def test_backups_are_for_their_owner_alone(tmp_path: Path) -> None:
    put(open_objects(str(tmp_path / "place")), "c1/log/a", b"secret")
    assert {path.stat().st_mode & 0o077 for path in (tmp_path / "place").rglob("*")} == {0}


def test_a_writer_that_was_killed_leaves_nothing_for_ever(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = open_objects(str(tmp_path))
    put(store, "log/a", b"")
    (tmp_path / "log" / ".tmp-dead").write_bytes(b"half")
    assert [stored.name for stored in store.listing("log")] == ["a"]
    put(store, "log/b", b"")
    assert (tmp_path / "log" / ".tmp-dead").exists()  # the process that writes this file may still be alive
    monkeypatch.setattr(objects_module, "_TEMP_AGE_S", -1.0)
    put(store, "log/c", b"")
    assert not (tmp_path / "log" / ".tmp-dead").exists()


def test_what_is_read_whole_is_bounded(store: BackupStorage, monkeypatch: pytest.MonkeyPatch) -> None:
    put(store, "c1/log/a", b"12345")
    monkeypatch.setattr(objects_module, "_READ_BYTES_MAX", 4)
    with pytest.raises(StorageError, match="the limit for files that are read into memory"):
        store.read("c1/log/a")


def test_a_disk_that_is_nearly_full_is_left_to_the_replicas(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = open_objects(str(tmp_path))
    monkeypatch.setattr(object_store, "_free_bytes", lambda folder: 1_000_000)
    with pytest.raises(StorageError, match="has 1000000 free bytes"):
        put(store, "log/a", b"x")
    assert store.listing("log") == []


@pytest.mark.parametrize("url", ["s3://KEY:hush@bucket/x", "s3://bucket/x?secret=hush", "sftp://me:hush@host/x"])
def test_credentials_in_a_url_are_refused_and_not_repeated(url: str) -> None:
    with pytest.raises(ConfigError, match="environment") as caught:
        open_objects(url)
    assert "hush" not in str(caught.value)


def test_options_come_from_the_environment(tmp_path: Path) -> None:
    environment = {OPTIONS_VARIABLE: json.dumps({"auto_mkdir": True})}
    put(open_objects(f"local://{tmp_path}/place", environment=environment), "c1/a", b"x")
    assert (tmp_path / "place" / "c1" / "a").read_bytes() == b"x"
    with pytest.raises(ConfigError, match=f"{OPTIONS_VARIABLE} is not a JSON object"):
        open_objects("memory://x", environment={OPTIONS_VARIABLE: "[]"})


def test_an_unknown_scheme_is_named() -> None:
    with pytest.raises(ConfigError, match="floppy"):
        open_objects("floppy://a")


def test_a_store_that_is_away_is_an_error_of_ours(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "hush")
    with socket.socket() as bound:  # bound but not listening, so connections are refused
        bound.bind(("127.0.0.1", 0))
        url = f"s3://backups/x?endpoint_url=http://127.0.0.1:{bound.getsockname()[1]}"
        with pytest.raises(StorageError, match="cannot list") as caught:
            open_objects(url, scratch=tmp_path).listing("c1")
    assert "hush" not in str(caught.value)


@pytest.mark.slow
def test_a_state_comes_back_out_of_a_bucket(s3: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "test")
    url = f"s3://backups/whole?endpoint_url={s3}&region=us-east-1"
    life = Life(tmp_path / "unused")
    life.repository = Repository(open_objects(url, scratch=tmp_path), NAME)
    life.save()
    for key in (b"a", b"b", b"c"):
        life.put(key)
        life.archive(life.index, life.index)
    life.pack(2)
    life.save()
    assert audit(life.repository, tmp_path).problems == []
    for revision in (1, 3):
        assert materialize(url, to_revision=revision, scratch=tmp_path / "s").revision == revision
    file = f"s3://backups/whole/00000000000000c1/snapshots/{life.repository.snapshots()[0]}?endpoint_url={s3}"
    assert materialize(file, scratch=tmp_path / "s").state_hash == life.store.state_hash()
    assert len(prune(life.repository, KeepRules(last=1), life.now_ms).segments) == 2
    assert materialize(url, scratch=tmp_path / "s").revision == 4


def test_an_object_that_goes_while_it_is_listed_does_not_hide_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Combining or pruning segments removes files while another replica, or a restore, lists them."""
    store = open_objects(str(tmp_path / "place"))
    put(store, "log/a", b"1")
    put(store, "log/b", b"12")
    scandir = os.scandir

    @contextmanager
    def scanning(path: Path) -> Iterator[list[os.DirEntry[str]]]:
        with scandir(path) as entries:
            found = sorted(entries, key=lambda entry: entry.name)
        store.remove("log/a")
        yield found

    monkeypatch.setattr(os, "scandir", scanning)
    assert [(stored.name, stored.size) for stored in store.listing("log")] == [("b", 2)]


@pytest.mark.parametrize("scanned_first", ["loose", "nothing"])
def test_segments_that_are_put_together_while_they_are_listed_are_seen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, scanned_first: str
) -> None:
    """A directory that changes during a scan may show neither the removed files nor the new one."""
    life = Life(tmp_path / "archive")
    for key in (b"a", b"b"):
        life.put(key)
        life.archive(life.index, life.index)
    loose = life.repository._objects.listing(f"{CLUSTER:016x}/log")
    life.pack(2)
    packed = life.repository._objects.listing(f"{CLUSTER:016x}/log")
    scans = [*([loose] if scanned_first == "loose" else []), [], packed, packed]
    monkeypatch.setattr(life.repository._objects, "listing", lambda folder: scans.pop(0))
    assert [(name.first, name.last, name.packed) for name in life.repository.segments()] == [(2, 3, True)]


class PlainS3(BaseHTTPRequestHandler):
    """An S3-like store that does not know the checksums of newer clients."""

    protocol_version = "HTTP/1.1"  # clients ask whether they should send the body

    def do_PUT(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        new = [name for name in self.headers if name.lower().startswith(("x-amz-checksum", "x-amz-sdk-checksum"))]
        self.send_response(400 if new else 200)
        self.send_header("Content-Length", "0")
        self.send_header("Connection", "close")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@pytest.mark.slow
def test_a_store_that_refuses_new_checksums_takes_backups(tmp_path: Path) -> None:
    """Regression: Google's storage refused every upload."""
    with HTTPServer(("127.0.0.1", 0), PlainS3) as server:
        thread = Thread(target=server.serve_forever)
        thread.start()
        try:
            # The user's options take precedence, and the other defaults remain.
            options = {"key": "test", "secret": "test", "config_kwargs": {"read_timeout": 60}}
            url = f"s3://backups/x?endpoint_url=http://127.0.0.1:{server.server_port}&region=us-east-1"
            put(open_objects(url, scratch=tmp_path, environment={OPTIONS_VARIABLE: json.dumps(options)}), "a", b"x")
        finally:
            server.shutdown()
            thread.join()


@pytest.mark.slow
def test_a_large_upload_is_in_memory_in_parts(s3: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: uploading a snapshot of 500 MiB used 500 MiB of a replica's memory."""
    import boto3

    monkeypatch.setattr(objects_module, "_PART_BYTES", 5 * MIB)  # the smallest part that S3 accepts
    environment = {OPTIONS_VARIABLE: json.dumps({"key": "test", "secret": "test"})}
    store = open_objects(f"s3://backups/parts?endpoint_url={s3}&region=us-east-1", environment=environment)
    put(store, "large", b"x" * (11 * MIB))
    client = boto3.client(
        "s3", endpoint_url=s3, aws_access_key_id="test", aws_secret_access_key="test", region_name="us-east-1"
    )
    etag = client.head_object(Bucket="backups", Key="parts/large")["ETag"]
    client.close()
    assert etag.strip('"').endswith("-3")


@pytest.mark.slow
@pytest.mark.parametrize("store", ["s3"], indirect=True)
async def test_a_dropped_bucket_closes_its_connections_in_the_loop_that_opened_them(store, s3, monkeypatch) -> None:
    from aiobotocore.session import ClientCreatorContext
    from fsspec.asyn import get_loop

    ours, closing_loops, close = asyncio.get_running_loop(), asyncio.Queue(), ClientCreatorContext.__aexit__

    async def observed(*arguments):
        await close(*arguments)
        ours.call_soon_threadsafe(closing_loops.put_nowait, asyncio.get_running_loop())

    dropped = open_objects(f"{store.url}?endpoint_url={s3}&region=us-east-1")
    dropped.folders()
    monkeypatch.setattr(ClientCreatorContext, "__aexit__", observed)
    del dropped
    gc.collect()
    assert await asyncio.wait_for(closing_loops.get(), 30) is get_loop()
