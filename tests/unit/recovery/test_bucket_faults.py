"""The real s3fs and restic against a bucket that is missing, is in another region, or breaks requests."""

from __future__ import annotations

import os
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from controlplane.base.errors import StorageError
from controlplane.base.limits import MIB
from controlplane.client.restic.command import Restic, ResticError, repository_in
from controlplane.recovery import object_store
from controlplane.recovery.bucket import place_environment

pytestmark = pytest.mark.slow
KEYS = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "hush", "AWS_REGION": "us-west-2"}


class Handler(BaseHTTPRequestHandler):
    """Records each request, and sends what ``server.answer`` returns: a status, a body and headers."""

    protocol_version = "HTTP/1.1"

    def serve(self):
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append(self)
        status, body, headers = self.server.answer(self)
        self.send_response(status)
        for header in {"Content-Length": len(body), "Connection": "close", **headers}.items():
            self.send_header(*header)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_GET = do_HEAD = do_POST = do_DELETE = serve  # noqa: N815

    def log_message(self, *_):
        """Keep the output clean."""


@pytest.fixture
def s3(monkeypatch):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.requests = []
        server.place = f"s3://backups/p[1]?endpoint_url=http://127.0.0.1:{server.server_port}"
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def store_of(s3):
    return object_store.open_objects(s3.place, environment=place_environment(s3.place, KEYS, {}))


def refusal(status, code):
    return status, f"<Error><Code>{code}</Code><Message>refused</Message></Error>".encode(), {}


def test_a_missing_bucket_is_not_an_empty_location(s3):
    s3.answer = lambda _: refusal(404, "NoSuchBucket")
    store = store_of(s3)
    for listing in (store.folders, lambda: store.listing("log")):
        with pytest.raises(StorageError, match="the bucket does not exist"):
            listing()
    with pytest.raises(StorageError):
        store.listing("log", after="a")


def test_the_end_of_a_folder_is_listed_page_by_page(s3):
    def answer(request):
        assert "start-after=p%5B1%5D%2Flog%2Fa" in request.path
        name, more = ("c", "false") if "continuation-token=t" in request.path else ("b", "true")
        page = f"<IsTruncated>{more}</IsTruncated><NextContinuationToken>t</NextContinuationToken>"
        return 200, f"<R>{page}<Contents><Key>p[1]/log/{name}</Key><Size>1</Size></Contents></R>".encode(), {}

    s3.answer = answer
    assert [one.name for one in store_of(s3).listing("log", after="a")] == ["b", "c"]


def test_a_thousand_objects_are_deleted_with_one_request(s3):
    s3.answer = lambda _: (200, b"<DeleteResult/>", {})
    store_of(s3).remove(*(f"log/{number}" for number in range(1_500)))
    assert [one.body.count(b"<Key>p[1]/log/") for one in s3.requests] == [1_000, 500]
    assert all(one.headers["Content-MD5"] for one in s3.requests)


def test_a_store_without_batch_deletion_gets_single_requests(s3):
    s3.answer = lambda request: refusal(400, "InvalidArgument") if request.command == "POST" else (204, b"", {})
    store_of(s3).remove("a", "b")
    assert [one.command for one in s3.requests] == ["POST", "DELETE", "DELETE"]


def test_an_object_that_a_batch_has_not_deleted_is_an_error(s3):
    partial = b"<DeleteResult><Error><Key>a</Key><Code>AccessDenied</Code></Error></DeleteResult>"
    s3.answer = lambda request: (200, partial, {}) if request.command == "POST" else refusal(403, "AccessDenied")
    with pytest.raises(StorageError, match=r"cannot remove .*/a: PermissionError"):
        store_of(s3).remove("a", "b")


def test_a_broken_download_of_a_large_object_is_resumed(s3, tmp_path, monkeypatch):
    monkeypatch.setattr(object_store, "_PART_BYTES", MIB)
    data = os.urandom(3 * MIB)

    def answer(request):
        first, _, last = request.headers.get("Range", "0-").removeprefix("bytes=").partition("-")
        rest = data[int(first) : int(last or len(data)) + 1]
        return 200, rest[: MIB // 2] if len(s3.requests) <= 2 else rest, {"Content-Length": len(rest)}

    s3.answer = answer
    store_of(s3).fetch("big", tmp_path / "big")
    assert (tmp_path / "big").read_bytes() == data


@pytest.mark.needs("restic", "restic")
@pytest.mark.parametrize(
    ("headers", "region"), [({"x-amz-bucket-region": "eu-west-1"}, "eu-west-1"), ({}, "us-west-2")]
)
async def test_restic_uses_the_region_that_the_bucket_names(s3, headers, region):
    s3.answer = lambda request: (404 if request.headers["Authorization"] else 403, b"", headers)
    location, variables = repository_in(s3.place, KEYS)
    with pytest.raises(ResticError):
        await Restic(location, "password", variables).run("cat", "config")
    signatures = [one.headers["Authorization"] for one in s3.requests if one.headers["Authorization"]]
    assert {one.split("/")[2] for one in signatures} == {region}


@pytest.mark.parametrize(
    ("host", "age", "is_alive", "unlocks"),
    [("$(hostname)", "0", True, False), ("$(hostname)", "0", False, True), ("$(hostname)", "31", True, True),
     ("elsewhere", "0", True, True)],
)  # fmt: skip
async def test_unlock_waits_while_another_program_has_the_pid_of_a_lock(
    tmp_path, monkeypatch, host, age, is_alive, unlocks
):
    """Regression: restic sent SIGHUP to the process that had got the PID of a killed restic."""
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as other:  # noqa: ASYNC220
        if not is_alive:
            other.communicate()
        lock = f"""'{{"time":"%s","hostname":"%s","pid":{other.pid}}}' $(date -Ins -d '-{age} min' | tr , .) {host}"""
        script = f"#!/bin/sh\ncase $2 in list) echo 01;; cat) printf {lock};; unlock) touch {tmp_path}/unlocked;; esac"
        (tmp_path / "restic").write_text(script)
        (tmp_path / "restic").chmod(0o755)
        monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
        await Restic(str(tmp_path), "password").run("unlock")
    assert (tmp_path / "unlocked").exists() == unlocks
