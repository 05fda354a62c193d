"""Tests of image pulls from a registry on loopback and from other nodes."""

from __future__ import annotations

import asyncio
import base64
import gzip
import json
import os
import random
import shutil
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from aiohttp import web

from controlplane.pb.cri.v1.runtime_pb2 import AuthConfig
from node.images import archive, docker_config, store
from node.images.archive import ArchivedImage
from node.images.platforms import platform_here
from node.images.pulled import PartialBlob, PulledImages
from node.runtime.base import ImageError
from tests.ports import free_port
from tests.unit.node.images.node import Neighbour, Node, configuration, refused
from tests.unit.node.images.registry import INDEX, MANIFEST, FakeRegistry, refusal, serving
from tests.unit.node.images.store_support import a_disk
from tests.unit.node.images.support import Made, digest, layer, save, tar
from tests.waiting import eventually


@pytest.fixture
async def registry() -> AsyncIterator[FakeRegistry]:
    async with serving(FakeRegistry()) as made:
        yield made


@pytest.fixture
async def node(tmp_path: Path, registry: FakeRegistry) -> AsyncIterator[Node]:
    made = Node(tmp_path)
    made.configure({registry.address: {"endpoint": [f"http://{registry.address}"], "fallback": False}})
    await made.store.start()
    yield made
    await made.store.close()


async def test_an_image_is_pulled_and_told(node: Node, registry: FakeRegistry) -> None:
    registry.push("web:1")
    image = await node.ensure(f"{registry.address}/web:1")
    assert (image.root / "file").read_text() == "of the image\n"
    assert node.events[0] == f'Pulling: Pulling image "{registry.address}/web:1"'
    assert node.events[1].startswith(f'Pulled: Successfully pulled image "{registry.address}/web:1" in ')


async def test_the_policy_says_when_a_registry_is_asked(node: Node, registry: FakeRegistry) -> None:
    name = f"{registry.address}/web:1"
    registry.push("web:1")
    reason, why = await refused(node, name, "Never")
    assert reason == "ErrImageNeverPull"
    assert why.startswith(f'Container image "{name}" is not present with pull policy of Never: the agent has no folder')
    assert registry.asked == []
    old = await node.ensure(name)
    registry.push("web:1", Made(config={"Cmd": ["new"]}))
    registry.asked.clear()
    assert await node.ensure(name) is await node.ensure(name, "Never") is old
    assert registry.asked == []
    assert node.events[-1] == f'Pulled: Container image "{name}" already present on machine'
    assert (await node.ensure(name, "Always")).settings == {"Cmd": ["new"]}
    registry.asked.clear()
    await node.ensure(name, "Always")
    assert registry.asked == ["HEAD /v2/web/manifests/1"], "registries count requests for manifests"


async def test_latest_is_always_pulled(node: Node, registry: FakeRegistry) -> None:
    for command in ("old", "new"):
        registry.push("web:latest", Made(config={"Cmd": [command]}))
        assert (await node.ensure(f"{registry.address}/web")).settings == {"Cmd": [command]}


async def test_a_digest_is_had_and_known_by_its_tag_too(node: Node, registry: FakeRegistry) -> None:
    found = registry.push("team/web:1", Made(), Made(platform="linux/other"))
    image = await node.ensure(f"{registry.address}/team/web:1")
    registry.asked.clear()
    assert await node.ensure(f"{registry.address}/team/web:7@{found}") is image
    assert registry.asked == []
    assert (await refused(node, f"{registry.address}/other@{found}"))[0] == "ErrImagePull"


async def test_of_an_index_this_machines_image_is_pulled(node: Node, registry: FakeRegistry) -> None:
    others = [Made(platform=f"linux/{name}", layers=[layer(file=name.encode())]) for name in ("one", "two")]
    registry.push("web:1", others[0], Made(), others[1])
    registry.push("other:1", *others)
    assert (await node.ensure(f"{registry.address}/web:1")).root.joinpath("file").read_text() == "of the image\n"
    assert not any(digest(one.layers[0]) in asked for one in others for asked in registry.asked)
    why = (await refused(node, f"{registry.address}/other:1"))[1]
    assert f"it is for linux/one, linux/two, and this machine is {platform_here()}" in why


@pytest.mark.parametrize("is_basic", [False, True], ids=["token", "basic"])
async def test_credentials_of_pull_secrets_are_sent_to_their_registry(
    node: Node, registry: FakeRegistry, is_basic: bool
) -> None:
    registry.login, registry.is_basic = "me:secret:7", is_basic
    registry.push("web:1")
    name = f"{registry.address}/web:1"
    reason, why = await refused(node, name)
    assert reason == "ErrImagePull"
    assert "authentication required" in why or "incorrect username or password" in why
    node.store = await node.restarted()
    right, wrong = (configuration(f"127.*.0.1:{registry.port}", login) for login in ("me:secret:7", "me:other"))
    elsewhere = configuration("registry.example.com", "me:secret:7")
    await refused(node, name, "", elsewhere)
    node.store = await node.restarted()
    assert (await node.ensure(name, "", wrong, right)).root.is_dir()


@pytest.mark.parametrize("status", [400, 404, 429, 500])
async def test_the_next_pull_secret_is_tried_after_any_error(node: Node, registry: FakeRegistry, status: int) -> None:
    def refuse_first(request: web.BaseRequest) -> web.Response | None:
        if request.headers.get("Authorization") != f"Basic {base64.b64encode(b'first:1').decode()}":
            return None
        answer = refusal(status, "X", "not for this account")
        answer.headers["Retry-After"] = "3600"
        return answer

    registry.login, registry.is_basic, registry.answer = "me:2", True, refuse_first
    registry.push("web:1")
    name = f"{registry.address}/web:1"
    first, wrong, right = (configuration(registry.address, login) for login in ("first:1", "me:3", "me:2"))
    assert "not for this account" in (await refused(node, name, "", first, wrong))[1]
    node.store = await node.restarted()
    assert (await node.ensure(name, "", first, right)).root.is_dir()


async def test_credentials_may_be_in_the_settings_or_the_docker_configuration(
    node: Node, registry: FakeRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    registry.login = "me:secret"
    registry.push("web:1")
    registry.push("web:2")
    monkeypatch.setenv("DOCKER_CONFIG", str(node.folder))
    (node.folder / "config.json").write_bytes(configuration(registry.address, "me:secret"))
    assert (await node.ensure(f"{registry.address}/web:1")).root.is_dir()
    (node.folder / "config.json").unlink()
    auth = {"username": "me", "password": "secret"}
    node.configure({}, {registry.address: {"auth": auth}})
    assert (await node.ensure(f"{registry.address}/web:2")).root.is_dir()


def a_credential_helper(node: Node, monkeypatch: pytest.MonkeyPatch, config: Mapping[str, Any], script: str) -> Path:
    """Install a Docker configuration and the program ``docker-credential-own``. Return the file with its requests."""
    (node.folder / "config.json").write_text(json.dumps(config))
    program, asked = node.folder / "docker-credential-own", node.folder / "asked"
    program.write_text(f"#!/bin/sh\necho $1 $(cat) >>{asked}\n{script}\n")
    program.chmod(0o755)
    monkeypatch.setenv("DOCKER_CONFIG", str(node.folder))
    monkeypatch.setenv("PATH", str(node.folder), prepend=os.pathsep)
    return asked


@pytest.mark.parametrize("key", ["credsStore", "credHelpers"])
async def test_a_credential_helper_is_asked_only_for_an_image_that_needs_a_login(
    node: Node, registry: FakeRegistry, monkeypatch: pytest.MonkeyPatch, key: str
) -> None:
    config = {"auths": {registry.address: {}}, "credsStore": "other"}
    config[key] = "own" if key == "credsStore" else {registry.address: "own"}
    asked = a_credential_helper(node, monkeypatch, config, """echo '{"Username": "me", "Secret": "secret"}'""")
    registry.push("public:1")
    await node.ensure(f"{registry.address}/public:1")
    assert not asked.exists()
    registry.login = "me:secret"
    registry.push("private:1")
    assert (await node.ensure(f"{registry.address}/private:1")).root.is_dir()
    assert asked.read_text() == f"get {registry.address}\n"


@pytest.mark.parametrize(
    ("name", "script", "ending"),
    [
        (
            "absent",
            "",
            "; cannot run docker-credential-absent, which Docker's config.json names: No such file or directory",
        ),
        ("own", "echo the keyring is locked; exit 1", "; docker-credential-own has failed: the keyring is locked"),
        ("own", """echo '{"Secret": "hush"}'; exit 3""", "; docker-credential-own has failed: exit status 3"),
        ("own", "echo secret", "; docker-credential-own: its answer is not JSON"),
        ("own", "echo credentials not found in native keychain; exit 1", ""),
    ],
)
async def test_a_failed_credential_helper_is_part_of_the_reason(
    node: Node, registry: FakeRegistry, monkeypatch: pytest.MonkeyPatch, name: str, script: str, ending: str
) -> None:
    a_credential_helper(node, monkeypatch, {"credsStore": name}, script)
    registry.login = "me:secret"
    why = (await refused(node, f"{registry.address}/web:1"))[1]
    assert why.endswith(f"incorrect username or password{ending}")


def test_a_credential_helper_knows_docker_hub_by_its_url_and_may_return_a_token(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = {"credsStore": "own"}
    asked = a_credential_helper(node, monkeypatch, config, """echo '{"Username": "<token>", "Secret": "refresh"}'""")
    assert docker_config.ask_helper(config, "docker.io") == AuthConfig(identity_token="refresh")
    assert asked.read_text() == "get https://index.docker.io/v1/\n"


def test_a_credential_helper_has_a_time_limit(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    config = {"credsStore": "own"}
    a_credential_helper(node, monkeypatch, config, "exec sleep 300")
    monkeypatch.setattr(docker_config, "_HELPER_S", 0.01)
    with pytest.raises(docker_config.CredentialHelperError, match="no answer within"):
        docker_config.ask_helper(config, "docker.io")


@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_a_registry_is_asked_through_the_proxy_of_the_environment(
    node: Node, monkeypatch: pytest.MonkeyPatch, scheme: str
) -> None:
    heads = []

    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        heads.append((await reader.readuntil(b"\r\n\r\n")).decode())
        writer.write(b"HTTP/1.1 407 Unknown User\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        writer.close()

    node.configure({"docker.io": {"endpoint": [f"{scheme}://registry.test"], "fallback": False}})
    async with await asyncio.start_server(refuse, "127.0.0.1", 0) as proxy:
        monkeypatch.setenv(f"{scheme.upper()}_PROXY", f"http://me:secret@127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
        monkeypatch.setenv("NO_PROXY", "other.test")
        why = (await refused(node, "nginx"))[1]
    wanted = {"http": "HEAD http://registry.test/v2/library/nginx/", "https": "CONNECT registry.test:443 "}
    assert heads[0].startswith(wanted[scheme])
    assert f"Proxy-Authorization: Basic {base64.b64encode(b'me:secret').decode()}\r\n" in heads[0]
    assert "Unknown User" in why
    assert "secret" not in why


async def test_layers_are_downloaded_in_parallel(node: Node, registry: FakeRegistry) -> None:
    layers = [layer(**{name: bytes(5_000)}) for name in ("one", "two", "three")]
    registry.push("web:1", Made(layers))
    registry.hold_at = 4_000
    pulling = asyncio.ensure_future(node.ensure(f"{registry.address}/web:1"))
    await eventually(lambda: {f"GET /v2/web/blobs/{digest(one)}" for one in layers} <= {*registry.asked})
    registry.go_on.set()
    assert len(os.listdir((await pulling).root)) == len(layers)


async def test_a_name_without_a_registry_is_had_from_a_mirror_of_the_hub(node: Node, registry: FakeRegistry) -> None:
    """The first mirror does not answer. The agent does not ask Docker Hub itself."""
    closed = free_port()
    mirrors = [f"http://127.0.0.1:{closed}", f"http://{registry.address}"]
    node.configure({"docker.io": {"endpoint": mirrors, "fallback": False}})
    registry.push("library/nginx:1.27")
    assert (await node.ensure("nginx:1.27")).root.is_dir()
    why = (await refused(node, "redis:7"))[1]
    assert why == (
        f"http://127.0.0.1:{closed}: Cannot connect to host 127.0.0.1:{closed} [Connect call failed "
        f"('127.0.0.1', {closed})]; http://{registry.address}/v2/library/redis: manifest unknown"
    )


async def test_a_pull_fails_each_time_with_the_same_message(node: Node, registry: FakeRegistry) -> None:
    """With equal messages, the events of repeated failures are counted. Otherwise each failure adds new events."""
    node.configure({registry.address: {"endpoint": [f"https://{registry.address}"], "fallback": False}})
    first = await refused(node, f"{registry.address}/web:1")
    node.clock.skipped_s += 60
    assert await refused(node, f"{registry.address}/web:1") == first
    assert first[1].startswith(f"https://{registry.address}: Cannot connect to host {registry.address} [")


async def test_a_registry_that_sends_a_manifest_too_slowly_is_given_up(
    node: Node, registry: FakeRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def endless() -> AsyncGenerator[bytes]:
        while True:
            yield b" "
            await asyncio.sleep(0.01)

    monkeypatch.setattr("node.images.registry._ANSWER_S", 0.1)
    registry.answer = lambda request: web.Response(body=endless()) if request.method == "GET" else None
    name = f"{registry.address}/web:1"
    assert await refused(node, name) == ("ErrImagePull", f"http://{registry.address}: TimeoutError")


async def test_two_mirrors_may_be_on_one_host(node: Node, registry: FakeRegistry) -> None:
    """Servers such as Harbor have a path for each registry that they mirror."""
    mirrors = [f"http://{registry.address}/{path}" for path in ("first", "second")]
    node.configure({"docker.io": {"endpoint": mirrors, "fallback": False}})
    registry.push("library/nginx:1.27")

    def answer(request: web.Request) -> web.Response | None:
        if not request.path.startswith("/second/"):
            return refusal(404, "X", "not here") if request.path.startswith("/first/") else None
        return web.Response(status=307, headers={"Location": request.path.removeprefix("/second")})

    registry.answer = answer
    assert (await node.ensure("nginx:1.27")).root.is_dir()


async def test_an_image_from_a_file_is_used_before_a_registry_is_asked(node: Node, registry: FakeRegistry) -> None:
    registry.push("web:1")
    (node.folder / "files").mkdir()
    name = f"{registry.address}/web:1"
    save(node.folder / "files" / "web.tar", name, image=Made(config={"Cmd": ["of-file"]}))
    node.files = node.folder / "files"
    node.store = await node.restarted()
    assert (await node.ensure(name, "Always")).settings == {"Cmd": ["of-file"]}
    assert (registry.asked, node.events) == ([], [f'Pulled: Container image "{name}" already present on machine'])


async def test_a_registry_that_is_not_to_be_asked_is_none(node: Node) -> None:
    node.configure({"*": {"fallback": False}})
    assert (await refused(node, "nginx"))[0] == "ErrImageNeverPull"
    assert node.events == []


async def test_a_registry_may_lead_to_another_server_for_its_layers(node: Node, registry: FakeRegistry) -> None:
    """The URLs of layers are signed, so the agent must not change them. The agent must not send the registry's
    credentials to the other server."""
    registry.login = "me:secret"
    registry.push("web:1")
    seen: list[str] = []
    async with serving(FakeRegistry(blobs=registry.blobs)) as storage:

        def moved(request: web.Request) -> web.Response | None:
            if "/blobs/" not in request.path or "Authorization" not in request.headers:
                return None
            target = f"http://{storage.address}{request.path}?signature=a%2Fb%2Bc%3D&b=%7E"
            return web.Response(status=307, headers={"Location": target})

        def noted(request: web.Request) -> None:
            seen.append(f"{request.raw_path.partition('?')[2]} {request.headers.get('Authorization')}")

        registry.answer, storage.answer = moved, noted
        secret = configuration(registry.address, "me:secret")
        assert (await node.ensure(f"{registry.address}/web:1", "", secret)).root.is_dir()
    assert {*seen} == {"signature=a%2Fb%2Bc%3D&b=%7E None"}


async def test_a_server_to_which_a_registry_leads_cannot_ask_for_its_credentials(
    node: Node, registry: FakeRegistry
) -> None:
    registry.login = "me:secret"
    registry.push("web:1")
    seen: list[str | None] = []
    async with serving(FakeRegistry()) as storage:

        def moved(request: web.Request) -> web.Response | None:
            if "/blobs/" not in request.path:
                return None
            return web.Response(status=307, headers={"Location": f"http://{storage.address}{request.path}"})

        def greedy(request: web.Request) -> web.Response:
            seen.append(request.headers.get("Authorization"))
            challenge = f'Bearer realm="http://{storage.address}/token"'
            return web.Response(status=401, headers={"WWW-Authenticate": challenge})

        registry.answer, storage.answer = moved, greedy
        secret = configuration(registry.address, "me:secret")
        assert "unexpected status 401" in (await refused(node, f"{registry.address}/web:1", "", secret))[1]
    assert {*seen} == {None}


async def test_errors_do_not_tell_signed_addresses(node: Node, registry: FakeRegistry) -> None:
    """With a signed URL, every user who can read the pod's events could download the layer."""

    async def garbage(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"garbage\r\n\r\n")
        writer.close()

    registry.push("web:1")
    async with await asyncio.start_server(garbage, "127.0.0.1", 0) as server:
        target = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/?signature=secret"
        registry.answer = lambda request: (
            web.Response(status=307, headers={"Location": target}) if "/blobs/" in request.path else None
        )
        why = (await refused(node, f"{registry.address}/web:1"))[1]
    assert ("was interrupted" in why, "secret" in why) == (True, False)


async def test_a_refresh_token_is_sent_to_no_other_server(node: Node, registry: FakeRegistry) -> None:
    registry.login = "me:secret"
    registry.push("web:1")
    async with serving(FakeRegistry()) as other:
        target = f"http://{other.address}/token"
        registry.answer = lambda request: (
            web.Response(status=307, headers={"Location": target}) if request.path == "/token" else None
        )
        secret = json.dumps({"auths": {registry.address: {"identitytoken": "refresh"}}}).encode()
        assert "unexpected status 307" in (await refused(node, f"{registry.address}/web:1", "", secret))[1]
    assert other.asked == []


async def test_files_are_written_and_hashed_in_other_threads(
    node: Node, registry: FakeRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the agent's event loop could not serve the pods during a pull."""
    threads: dict[str, threading.Thread] = {}

    def note(name: str) -> None:
        method = getattr(PartialBlob, name)

        def noted(blob: PartialBlob, *args: Any) -> None:
            threads[name] = threading.current_thread()
            method(blob, *args)

        monkeypatch.setattr(PartialBlob, name, noted)

    for name in ("open", "write", "finish"):
        note(name)
    registry.push("web:1")
    await node.ensure(f"{registry.address}/web:1")
    assert threads.keys() == {"open", "write", "finish"}
    assert threading.main_thread() not in threads.values()


async def test_an_interrupted_download_goes_on_where_it_ended(node: Node, registry: FakeRegistry) -> None:
    content = random.Random(1).randbytes(3 << 20)
    registry.push("web:1", Made([layer(file=content)]))
    registry.cut_at = [1 << 20, 1 << 20]
    image = await node.ensure(f"{registry.address}/web:1")
    assert (image.root / "file").read_bytes() == content
    ranges = [int(asked.partition("=")[2].rstrip("-")) for asked in registry.asked if "bytes=" in asked]
    assert len(ranges) == 2
    assert ranges[1] > ranges[0] > 0


async def test_a_download_that_cannot_be_continued_ends(node: Node, registry: FakeRegistry) -> None:
    """The registry ignores ranges, and something always closes the connection after the same number of bytes."""
    registry.push("web:1", Made([layer(file=random.Random(1).randbytes(3 << 20))]))
    registry.has_ranges = False
    registry.cut_at = [1 << 20] * 50
    reason, why = await refused(node, f"{registry.address}/web:1")
    assert (reason, "was interrupted" in why) == ("ErrImagePull", True)
    assert len(registry.cut_at) > 40


def received(node: Node, blob: bytes) -> int:
    """Bytes of this unfinished blob on the disk. The files of other blobs are left alone: a thread may move them."""
    return sum(path.stat().st_size for path in (node.folder / "pulled/partial").glob(f"{digest(blob)[7:]}-*"))


async def test_the_next_agent_goes_on_with_a_download(node: Node, registry: FakeRegistry) -> None:
    data = layer(file=random.Random(2).randbytes(3 << 20))
    registry.push("web:1", Made([data]))
    begun = asyncio.Event()
    registry.hold_at, registry.held = 2 << 20, begun
    asking = asyncio.create_task(node.ensure(f"{registry.address}/web:1"))
    await begun.wait()
    await eventually(lambda: received(node, data) >= 1 << 20)
    node.store = await node.restarted()
    await asyncio.gather(asking, return_exceptions=True)
    registry.hold_at = 0
    registry.go_on.set()
    registry.asked.clear()
    assert (await node.ensure(f"{registry.address}/web:1")).root.is_dir()
    (again,) = [asked for asked in registry.asked if digest(data) in asked]
    assert int(again.partition("=")[2].rstrip("-")) >= 1 << 20


async def test_an_agent_that_stops_asks_no_further_registry(node: Node, registry: FakeRegistry) -> None:
    data = layer(file=random.Random(2).randbytes(3 << 20))
    registry.push("web:1", Made([data]))
    mirrors = [f"http://{host}:{registry.port}" for host in ("127.0.0.1", "localhost")]
    node.configure({registry.address: {"endpoint": mirrors, "fallback": False}})
    registry.hold_at, registry.held = 3 << 19, asyncio.Event()
    asking = asyncio.create_task(node.ensure(f"{registry.address}/web:1"))
    await registry.held.wait()
    await eventually(lambda: received(node, data) >= 1 << 20)
    await node.store.close()
    await asyncio.gather(asking, return_exceptions=True)
    registry.go_on.set()
    assert len([asked for asked in registry.asked if asked.startswith("HEAD")]) == 1


async def test_a_layer_with_another_digest_is_not_used(node: Node, registry: FakeRegistry) -> None:
    made = Made()
    registry.push("web:1", made)
    wanted, other = digest(made.layers[0]), layer(file=b"of another!!\n")
    registry.blobs[wanted] = other
    reason, why = await refused(node, f"{registry.address}/web:1")
    assert reason == "ErrImagePull"
    assert f"sent a blob with the digest {digest(other)} instead of {wanted}" in why
    assert not (node.folder / "pulled/blobs/sha256" / wanted[7:]).exists()
    assert os.listdir(node.folder / "unpacked") == []


async def test_a_manifest_with_another_digest_is_refused(node: Node, registry: FakeRegistry) -> None:
    found = registry.push("web:1")
    media_type, data = registry.manifests[f"web/{found}"]
    registry.manifests[f"web/{found}"] = media_type, data + b" "
    assert f"instead of {found}" in (await refused(node, f"{registry.address}/web@{found}"))[1]


async def test_a_registry_that_is_overloaded_is_asked_again(node: Node, registry: FakeRegistry) -> None:
    registry.push("web:1")
    busy = [429, 503, 429]
    registry.answer = lambda _: refusal(busy.pop(), "TOOMANYREQUESTS", "slow down") if busy else None
    assert (await node.ensure(f"{registry.address}/web:1")).root.is_dir()
    registry.answer = lambda _: refusal(429, "TOOMANYREQUESTS", "slow down")
    assert "slow down" in (await refused(node, f"{registry.address}/web:2"))[1]


async def test_what_a_registry_says_cannot_forge_lines_of_a_log(node: Node, registry: FakeRegistry) -> None:
    registry.answer = lambda _: refusal(400, "X", "bad\nevent=forged \x1b[31m")
    assert (await refused(node, f"{registry.address}/web:1"))[1].endswith(r"bad\nevent=forged \x1b[31m")


@pytest.mark.parametrize(
    ("name", "why"),
    [
        ("example.com:99999/web", "example.com:99999 is not the address of a registry: Port out of range 0-65535"),
        ("a..b/web", "https://a..b: 'idna' codec can't encode"),
    ],
)
async def test_a_name_whose_registry_cannot_be_an_address_is_refused(node: Node, name: str, why: str) -> None:
    """The error must be an ImageError, because other exceptions would end the pod's worker."""
    reason, said = await refused(node, name)
    assert (reason, why in said) == ("ErrImagePull", True)


@pytest.mark.parametrize(
    ("status", "header", "value"),
    [
        (401, "WWW-Authenticate", "Bearer realm"),
        (401, "WWW-Authenticate", "Bearer realm="),
        (401, "WWW-Authenticate", 'Bearer realm="http://a:99999/"'),
        (401, "WWW-Authenticate", 'Bearer realm="http://a..b/"'),
        (307, "Location", "http://a:99999/"),
        (307, "Location", "http://a..b/"),
        (429, "Retry-After", "9" * 5_000),
    ],
)
async def test_invalid_headers_of_a_registry_make_the_pull_fail(
    node: Node, registry: FakeRegistry, status: int, header: str, value: str
) -> None:
    registry.answer = lambda _: web.Response(status=status, headers={header: value})
    reason, why = await refused(node, f"{registry.address}/web:1")
    assert (reason, f"http://{registry.address}" in why) == ("ErrImagePull", True)


@pytest.mark.parametrize("text", ["[" * 200_000, r'{"auths": {"HOST": {"username": "\ud800", "password": "x"}}}'])
async def test_invalid_pull_secrets_are_passed_over(node: Node, registry: FakeRegistry, text: str) -> None:
    registry.push("web:1")
    secret = text.replace("HOST", registry.address).encode()
    assert (await node.ensure(f"{registry.address}/web:1", "", secret)).root.is_dir()


async def test_paths_in_a_layer_do_not_lead_out_of_the_image(node: Node, registry: FakeRegistry) -> None:
    registry.push("web:1", Made([tar({"../../../escaped": b"x", "/../etc/passwd": b"y"})]))
    image = await node.ensure(f"{registry.address}/web:1")
    assert sorted(os.listdir(image.root)) == ["escaped", "etc"]
    assert not [path for path in node.folder.rglob("escaped") if path.parent != image.root]


async def test_a_layer_that_unpacks_to_more_than_the_limit_is_refused(
    node: Node, registry: FakeRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = layer(file=bytes(5 << 20))
    registry.push("bomb:1", Made([data], packed=[gzip.compress(data)]))
    monkeypatch.setattr(archive, "_BYTES_MAX", 1 << 20)
    reason, why = await refused(node, f"{registry.address}/bomb:1")
    assert (reason, "it is larger than" in why) == ("ErrImagePull", True)
    assert os.listdir(node.folder / "unpacked") == []


async def test_a_digest_that_is_a_path_is_refused(node: Node, registry: FakeRegistry) -> None:
    manifest = {"config": {"digest": "sha256:../../escaped", "size": 2}, "layers": []}
    data = json.dumps(manifest).encode()
    registry.manifests["web/1"] = registry.manifests[f"web/{digest(data)}"] = MANIFEST, data
    assert "invalid digest" in (await refused(node, f"{registry.address}/web:1"))[1]


async def test_an_index_does_not_lead_to_files_outside_the_folder(node: Node, registry: FakeRegistry) -> None:
    """The removal of garbage reads indexes. In this test, an index contains the path of a file instead of a digest. The
    file refers to the garbage."""
    garbage = Made([layer(garbage=b"")])
    registry.push("garbage:1", garbage)
    registry.push("web:1", Made())
    (_, manifest) = registry.manifests["web/1"]
    outside = node.folder / "outside.json"
    outside.write_text(json.dumps({"layers": [{"digest": digest(garbage.layers[0])}]}))
    platform = dict(zip(("os", "architecture"), platform_here().split("/"), strict=True))
    entries = [{"digest": digest(manifest), "platform": platform}, {"digest": str(outside)}]
    index = json.dumps({"manifests": entries}).encode()
    registry.manifests["web/1"] = registry.manifests[f"web/{digest(index)}"] = INDEX, index
    for name in ("web", "garbage"):
        await node.ensure(f"{registry.address}/{name}:1")
    await node.store.remove(f"{registry.address}/garbage:1", {})
    assert digest(garbage.layers[0])[7:] not in os.listdir(node.folder / "pulled/blobs/sha256")


async def test_a_failed_pull_is_tried_again_after_a_pause(node: Node, registry: FakeRegistry) -> None:
    name = f"{registry.address}/web:1"
    reason, why = await refused(node, name)
    assert (reason, why) == ("ErrImagePull", f"http://{registry.address}/v2/web: manifest unknown")
    registry.push("web:1")
    assert await refused(node, name) == ("ImagePullBackOff", f'Back-off pulling image "{name}": ErrImagePull: {why}')
    await refused(node, name)
    assert node.events == [f'Pulling: Pulling image "{name}"', f'BackOff: Back-off pulling image "{name}"']
    node.clock.skipped_s += 10
    assert (await node.ensure(name)).root.is_dir()


async def test_pods_that_want_an_image_at_the_same_time_share_its_download(node: Node, registry: FakeRegistry) -> None:
    made = Made()
    registry.push("web:1", made)
    registry.push("web:2", Made(made.layers, {"Cmd": ["other"]}))
    names = [f"{registry.address}/web:{tag}" for tag in (1, 1, 1, 2)]
    found = await asyncio.gather(*(node.ensure(name) for name in names))
    assert found[0] is found[1] is found[2] is not found[3]
    assert len([asked for asked in registry.asked if digest(made.layers[0]) in asked]) == 1


async def test_an_image_is_unpacked_again_without_its_registry_after_a_restart_of_the_machine(
    node: Node, registry: FakeRegistry
) -> None:
    made = Made()
    registry.push("web:1", made)
    name = f"{registry.address}/web:1"
    image = await node.ensure(name)
    shutil.rmtree(image.root.parent)
    registry.asked.clear()
    node.store = await node.restarted()
    assert (await node.ensure(name)).root.is_dir()
    assert registry.asked == []


@pytest.mark.parametrize("damaged", ["layer", "configuration", "manifest"])
async def test_a_blob_that_a_power_cut_has_damaged_is_downloaded_again(
    node: Node, registry: FakeRegistry, damaged: str
) -> None:
    made = Made()
    blobs = {"manifest": registry.push("web:1", made), "configuration": digest(made.configuration)}
    name = f"{registry.address}/web:1"
    image = await node.ensure(name)
    shutil.rmtree(image.root.parent)
    blob = {"layer": digest(made.layers[0]), **blobs}[damaged]
    (node.folder / "pulled/blobs/sha256" / blob[7:]).write_bytes(b"")
    node.store = await node.restarted()
    assert (await node.ensure(name)).root.is_dir()


async def test_an_image_that_is_removed_while_a_pod_starts_is_pulled_again(
    node: Node, registry: FakeRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    registry.push("web:1")
    name = f"{registry.address}/web:1"
    await node.ensure(name)
    describe = PulledImages.describe

    def removed(images: PulledImages, full: str) -> ArchivedImage:
        monkeypatch.undo()
        images.forget([full])
        return describe(images, full)

    monkeypatch.setattr(PulledImages, "describe", removed)
    assert (await node.ensure(name)).root.is_dir()


async def test_an_image_that_cannot_be_unpacked_is_not_tried_all_the_time(
    node: Node, registry: FakeRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A pod requests its image every few seconds, and an image can have up to 64 GiB."""
    tries: list[int] = []

    def fail(*_: object) -> None:
        tries.append(1)
        raise archive.ArchiveError("it is larger than 64 GiB")

    monkeypatch.setattr(store, "unpack", fail)
    registry.push("web:1")
    for _ in range(10):
        assert "larger than" in (await refused(node, f"{registry.address}/web:1"))[1]
        node.clock.skipped_s += 5
    assert len(tries) == 1
    monkeypatch.undo()
    node.clock.skipped_s += 60
    assert (await node.ensure(f"{registry.address}/web:1")).root.is_dir()


async def test_unused_images_and_their_layers_go_when_the_disk_is_full(
    node: Node, registry: FakeRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = [Made([layer(file=name.encode())], {"Cmd": [name]}) for name in ("used", "unused")]
    for number, one in enumerate(made):
        registry.push(f"web:{number}", one)
    used, unused = [await node.ensure(f"{registry.address}/web:{number}") for number in range(2)]
    blobs = node.folder / "pulled/blobs/sha256"
    node.clock.skipped_s += 200
    await node.store.collect({used.digest})
    assert unused.root.exists(), "there is room"
    monkeypatch.setattr(store.shutil, "disk_usage", a_disk(90))
    await node.store.collect({used.digest})
    assert (used.root.exists(), unused.root.exists()) == (True, False)
    assert {digest(one.layers[0])[7:] for one in made} & {*os.listdir(blobs)} == {digest(made[0].layers[0])[7:]}
    assert len(os.listdir(blobs)) == 3


async def test_no_layer_is_removed_while_an_image_is_pulled(
    node: Node, registry: FakeRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    unused = Made([layer(unused=b"")])
    registry.push("unused:1", unused)
    await node.ensure(f"{registry.address}/unused:1")
    data = layer(file=random.Random(2).randbytes(3 << 20))
    registry.push("web:1", Made([layer(other=b"first"), data]))
    registry.hold_at, registry.held = 2 << 20, asyncio.Event()
    asking = asyncio.create_task(node.ensure(f"{registry.address}/web:1"))
    await registry.held.wait()
    monkeypatch.setattr(store.shutil, "disk_usage", a_disk(90))
    node.clock.skipped_s += 200
    await node.store.collect(())
    assert not (node.folder / "pulled/blobs/sha256" / digest(unused.layers[0])[7:]).exists()
    registry.go_on.set()
    assert (await asking).root.joinpath("other").read_text() == "first"


async def test_no_layer_is_removed_while_an_image_is_unpacked(
    node: Node, registry: FakeRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, go_on, unpack = threading.Event(), threading.Event(), store.unpack

    def slowly(*args: Any) -> bytes:
        begun.set()
        go_on.wait()
        return unpack(*args)

    monkeypatch.setattr(store, "unpack", slowly)
    registry.push("web:1")
    asking = asyncio.create_task(node.ensure(f"{registry.address}/web:1"))
    try:
        await eventually(begun.is_set)
        with monkeypatch.context() as full:
            full.setattr(store.shutil, "disk_usage", a_disk(90))
            for _ in range(2):  # the first round only notices the image
                await node.store.collect(())
                node.clock.skipped_s += 200
    finally:
        go_on.set()
    assert (await asking).root.joinpath("file").read_text() == "of the image\n"


@pytest.mark.quick
def test_the_removal_of_garbage_leaves_what_is_being_written(tmp_path: Path) -> None:
    images = PulledImages(tmp_path)
    images.load()
    (writing := tmp_path / "blobs/sha256" / f".{digest(b'')[7:]}.tmp").touch()
    with images.holding([digest(b"")]):
        images.collect(partial=True)
        assert writing.exists()
    images.collect(partial=True)
    images.collect(partial=True)
    assert not writing.exists()


def test_the_removal_of_garbage_reads_no_large_blobs(tmp_path: Path) -> None:
    """An invalid index can name a layer as the manifest of another platform."""
    images = PulledImages(tmp_path)
    images.load()
    large = json.dumps({"layers": [{"digest": digest(b"garbage")}]}).encode() + b" " * (4 << 20)
    index = json.dumps({"manifests": [{"digest": digest(large)}]}).encode()
    for data in (large, index, b"garbage"):
        images.add(digest(data), data)
    images.keep("example.com/web:1", {"digest": digest(index)}, "", 0)
    images.collect(partial=False)
    assert [images.has(digest(data)) for data in (large, index, b"garbage")] == [True, True, False]


def test_garbage_that_could_not_be_removed_is_remembered(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    images = PulledImages(tmp_path)
    images.load()
    (tmp_path / "blobs/sha256" / digest(b"")[7:]).touch()
    with monkeypatch.context() as patched:
        patched.setattr(Path, "rename", Mock(side_effect=PermissionError))
        with pytest.raises(PermissionError):
            images.collect(partial=False)
    assert images.has_garbage


async def test_interrupted_downloads_go_when_the_disk_is_full(
    node: Node, registry: FakeRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    registry.push("web:1", Made([layer(file=random.Random(2).randbytes(3 << 20))]))
    registry.has_ranges = False
    registry.cut_at = [1 << 20] * 50
    await refused(node, f"{registry.address}/web:1")
    partial = node.folder / "pulled/partial"
    await node.store.collect(())
    assert len(os.listdir(partial)) == 1
    monkeypatch.setattr(store.shutil, "disk_usage", a_disk(90))
    await node.store.collect(())
    assert os.listdir(partial) == []


async def test_an_image_that_its_tag_has_left_goes_once_nobody_uses_it(node: Node, registry: FakeRegistry) -> None:
    registry.push("web:latest", Made([layer(file=b"old")]))
    old = await node.ensure(f"{registry.address}/web")
    registry.push("web:latest", Made([layer(file=b"new")]))
    new = await node.ensure(f"{registry.address}/web")
    node.clock.skipped_s += 200
    await node.store.collect({old.digest})
    assert old.root.exists()
    node.clock.skipped_s += 200
    await node.store.collect({new.digest})
    assert (old.root.exists(), new.root.exists()) == (False, True)
    assert len(os.listdir(node.folder / "pulled/blobs/sha256")) == 3


async def test_settings_that_are_wrong_are_told(node: Node) -> None:
    for text, why in (
        (
            "mirrors: {docker.io: {endpoints: []}}",
            "mirrors.docker.io: unknown key 'endpoints'; did you mean 'endpoint'?",
        ),
        (
            "mirrors: {docker.io: {endpoint: ['ftp://example.com']}}",
            "endpoint[0]: want a list of URLs, as https://HOST:PORT",
        ),
        ("configs: {docker.io: {auth: {user: me}}}", "auth: unknown key 'user'; did you mean 'username'?"),
        ("configs: {docker.io: {auth: {password: [1]}}}", "auth.password: Invalid value: must be a string"),
        ("configs: {a: {tls: {insecure_skip_verify: 2}}}", "insecure_skip_verify: Invalid value: must be true"),
        ("- a", "want names and values"),
        ("{", "not valid YAML: line 2"),
    ):
        node.settings.write_text(text)
        reason, said = await refused(node, "nginx")
        assert (reason, str(node.settings) in said, why in said) == ("ErrImagePull", True, True)


async def test_settings_that_cannot_be_read_are_told(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    place = f"/{'x' * 300}"
    node.settings.unlink()
    monkeypatch.setenv("QD_REGISTRIES", place)
    assert await refused(node, "nginx") == ("ErrImagePull", f"{place}: File name too long")


async def test_an_image_that_is_here_needs_no_settings(node: Node, registry: FakeRegistry) -> None:
    registry.push("web:1")
    name = f"{registry.address}/web:1"
    image = await node.ensure(name)
    node.settings.write_text("{")
    assert await node.ensure(name) is image
    assert "not valid YAML: line 2" in (await refused(node, name, "Always"))[1]


async def test_other_nodes_have_an_image_while_its_registry_is_down(
    node: Node, registry: FakeRegistry, tmp_path: Path
) -> None:
    registry.push("web:1", Made([layer(file=random.Random(3).randbytes(1 << 20))]))
    name = f"{registry.address}/web:1"
    (tmp_path / "other").mkdir()
    other = Node(tmp_path / "other", Neighbour(node.store))
    other.settings.write_text(node.settings.read_text())
    await other.store.start()
    image = await node.ensure(name)
    registry.answer = lambda _: refusal(403, "DENIED", "no access")
    assert (await refused(other, name))[0] == "ErrImagePull", "the registry has refused"
    registry.answer = lambda _: refusal(500, "UNKNOWN", "no disk")
    other.store = await other.restarted()
    assert "no disk" in (await refused(other, name, "Always"))[1], "the policy wants the registry"
    other.store = await other.restarted()
    assert (await other.ensure(name)).digest == image.digest
    await other.store.close()


@pytest.mark.quick
async def test_images_are_listed_pulled_and_removed_by_name(node: Node, registry: FakeRegistry) -> None:
    registry.push("web:1")
    registry.push("web:2")
    first, second, missing = (f"{registry.address}/web:{tag}" for tag in (1, 2, 3))
    image = await node.store.pull(first)
    await node.store.pull(second)
    assert [(found, {*names}) for found, names, _ in node.store.summaries()] == [(image.digest, {first, second})]
    users = {image.digest: "default/web"}
    await node.store.remove(first, users)
    assert image.root.exists(), "it has another name"
    with pytest.raises(ImageError, match="is used by the pod default/web"):
        await node.store.remove(second, users)
    with pytest.raises(ImageError, match="there is no image"):
        await node.store.remove(first, {})
    for _ in range(2):
        with pytest.raises(ImageError) as error:
            await node.store.pull(missing)
        assert error.value.reason == "ErrImagePull", "a user does not wait for a back-off"
    await node.store.remove(second, {})
    assert not image.root.exists()
    assert os.listdir(node.folder / "pulled/blobs/sha256") == []


async def test_a_missing_image_of_localhost_is_a_failed_pull_unless_the_policy_is_never(node: Node) -> None:
    assert (await refused(node, "localhost/app:1"))[0] == "ErrImagePull"
    assert (await refused(node, "localhost/app:1", "Never"))[0] == "ErrImageNeverPull"
