"""Tests of the image store. It finds images by name, unpacks each image once, and removes unused images."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import shutil
import threading
from pathlib import Path
from typing import Any

import pytest

from controlplane.base.clock import ManualClock
from controlplane.pb.k8s.core_v1_pb2 import PodStatus
from node.images import store as store_module
from node.images.store import Image, ImageStore
from node.layout import read_json, write_json
from node.runtime.base import ImageError
from tests.unit.node.images.store_support import a_disk
from tests.unit.node.images.support import Made, digest, layer, link, save, write_layout


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "images").mkdir()
    return tmp_path / "images"


async def opened(tmp_path: Path, clock: ManualClock) -> ImageStore:
    made = ImageStore(tmp_path / "images", tmp_path / "unpacked", clock=clock)
    await made.start()
    return made


async def refused(store: ImageStore, name: str) -> tuple[str, str]:
    with pytest.raises(ImageError) as error:
        await store.ensure(name)
    return error.value.reason, str(error.value)


def unpacked(tmp_path: Path) -> list[str]:
    return sorted(os.listdir(tmp_path / "unpacked"))


async def test_an_image_is_unpacked_once_for_all_who_ask(tmp_path: Path, folder: Path, clock: ManualClock) -> None:
    save(folder / "redis.tar", "redis:7", image=Made(config={"Cmd": ["run"]}))
    store = await opened(tmp_path, clock)
    found = await asyncio.gather(*(store.ensure(name) for name in ("redis:7", "docker.io/library/redis:7")))
    assert found[0] is found[1]
    assert (found[0].root / "file").read_text() == "of the image\n"
    assert found[0].settings == {"Cmd": ["run"]}
    assert len(unpacked(tmp_path)) == 1
    await store.close()


async def test_an_image_is_there_when_who_wanted_it_has_gone_meanwhile(
    tmp_path: Path, folder: Path, clock: ManualClock
) -> None:
    save(folder / "a.tar", "a:1")
    store = await opened(tmp_path, clock)
    begun, gone, make = threading.Event(), threading.Event(), store._make

    def noted(*args: Any) -> Image:
        begun.set()
        gone.wait(60)
        return make(*args)

    store._make = noted  # type: ignore[method-assign]
    asking = asyncio.create_task(store.ensure("a:1"))
    await asyncio.to_thread(begun.wait, 60)
    asking.cancel()
    await asyncio.gather(asking, return_exceptions=True)
    assert asking.cancelled()
    gone.set()
    await asyncio.gather(*store._running.values())
    assert (await store.ensure("a:1")).root.exists()
    await store.close()


async def test_what_is_not_there_says_where_it_was_looked_for(tmp_path: Path, folder: Path, clock: ManualClock) -> None:
    store = await opened(tmp_path, clock)
    save(folder / "redis.tar", "redis:7")
    (folder / "notes.txt").write_text("notes")
    (folder / ".part").write_text("still copied")
    reason, why = await refused(store, "nginx")
    assert reason == "ErrImageNeverPull"
    assert f"no archive in {folder} has docker.io/library/nginx:latest, only docker.io/library/redis:7" in why
    assert "not read: notes.txt (" in why
    assert ".part" not in why
    assert (await refused(store, "No Image"))[0] == "InvalidImageName"
    shutil.rmtree(folder)
    assert "No such file" in (await refused(store, "nginx"))[1]


async def test_a_large_archive_that_is_read_keeps_no_image_waiting_that_is_there(
    tmp_path: Path, folder: Path, clock: ManualClock
) -> None:
    """A compressed archive must be read completely. While the file is being written, each start of a container reads it
    again."""
    save(folder / "a.tar", "a:1")
    store = await opened(tmp_path, clock)
    image = await store.ensure("a:1")
    begun, may_end, read = threading.Event(), threading.Event(), store._read

    def slow(*args: Any) -> Any:
        begun.set()
        may_end.wait(60)
        return read(*args)

    store._read = slow  # type: ignore[method-assign]
    save(folder / "large.tar.gz", "large:1")
    known, new = (asyncio.create_task(store.ensure(name)) for name in ("a:1", "large:1"))
    await asyncio.to_thread(begun.wait, 60)
    clock.advance(60)
    assert await known is image
    assert not new.done()
    may_end.set()
    assert (await new).root.is_dir()
    await store.close()


@pytest.mark.quick
async def test_an_image_that_a_container_waits_for_is_not_removed(
    tmp_path: Path, folder: Path, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The store can read or unpack archives for a long time before the container gets the image. If the image were
    removed meanwhile, the container would have to wait until the image is unpacked again."""
    save(folder / "a.tar", "a:1")
    store = await opened(tmp_path, clock)
    image = await store.ensure("a:1")
    clock.advance(200)
    begun, may_end, look = threading.Event(), threading.Event(), store._look

    def slow() -> None:
        begun.set()
        may_end.wait(60)
        look()

    monkeypatch.setattr(store, "_look", slow)
    monkeypatch.setattr(store_module.shutil, "disk_usage", a_disk(90))
    collecting = asyncio.create_task(store.collect(()))
    wanted = asyncio.create_task(store.ensure("a:1"))
    await asyncio.to_thread(begun.wait, 60)
    may_end.set()
    await collecting
    assert await wanted is image
    assert image.root.exists()
    await store.close()


async def test_what_is_said_of_odd_files_fits_into_a_pods_status(
    tmp_path: Path, folder: Path, clock: ManualClock
) -> None:
    (folder / os.fsdecode(b"caf\xe9.tar")).write_text("notes")
    (folder / "manifest").mkdir()
    (folder / "manifest/manifest.json").write_text(json.dumps([{"Config": "\ud800" * 100_000, "RepoTags": ["a:1"]}]))
    save(folder / "b.tar", "b:1", image=Made(platform="linux/" + "\ud800" * 100_000))
    store = await opened(tmp_path, clock)
    for name in ("nginx", "a:1", "b:1"):
        _, why = await refused(store, name)
        assert PodStatus(message=why).message == why
        assert len(why) < 10_000


async def test_an_archive_that_is_written_meanwhile_is_read_when_it_is_whole(
    tmp_path: Path, folder: Path, clock: ManualClock
) -> None:
    whole = save(tmp_path / "a.tar", "a:1").read_bytes()
    store = await opened(tmp_path, clock)
    (folder / "a.tar").write_bytes(whole[:2000])
    assert "still being written" in (await refused(store, "a:1"))[1]
    (folder / "a.tar").write_bytes(whole)
    assert (await store.ensure("a:1")).root.is_dir()


async def test_a_damaged_image_is_told_and_tried_again_after_a_while(
    tmp_path: Path, folder: Path, clock: ManualClock
) -> None:
    other = layer(file=b"of another!!\n")
    save(folder / "a.tar", "a:1", image=Made(packed=[other]))
    store = await opened(tmp_path, clock)
    reason, why = await refused(store, "a:1")
    assert reason == "ErrImagePull"
    assert f"{folder / 'a.tar'}: a layer does not match the digest" in why
    assert unpacked(tmp_path) == [], "nothing half done is left"
    asked: list[str] = []
    store._make = lambda *_: asked.append("again")  # type: ignore[assignment, method-assign, func-returns-value]
    assert await refused(store, "a:1") == (reason, why)
    assert asked == []


async def test_an_image_for_other_machines_is_refused(tmp_path: Path, folder: Path, clock: ManualClock) -> None:
    save(folder / "a.tar", "a:1", image=Made(platform="linux/s390x"))
    reason, why = await refused(await opened(tmp_path, clock), "a:1")
    assert (reason, "it is for linux/s390x" in why) == ("ErrImagePull", True)


async def test_of_two_archives_with_a_name_the_newer_one_counts(
    tmp_path: Path, folder: Path, clock: ManualClock
) -> None:
    images = [Made(config={"Cmd": [name]}) for name in ("old", "new")]
    for number, image in enumerate(images):
        os.utime(save(folder / f"{1 - number}.tar", "a:1", image=image), (1000 + number, 1000 + number))
    store = await opened(tmp_path, clock)
    assert (await store.ensure("a:1")).digest == digest(images[1].configuration)
    os.utime(folder / "1.tar", (2000, 2000))
    assert (await store.ensure("a:1")).digest == digest(images[0].configuration)


async def test_the_next_agent_finds_what_was_unpacked_but_not_what_was_begun(
    tmp_path: Path, folder: Path, clock: ManualClock
) -> None:
    save(folder / "a.tar", "a:1")
    image = await (await opened(tmp_path, clock)).ensure("a:1")
    (tmp_path / "unpacked" / ".half_x1z").mkdir()
    (folder / "a.tar").unlink()
    again = await opened(tmp_path, clock)
    assert (await again.ensure("a:1")).root == image.root
    await again.close()
    assert unpacked(tmp_path) == [image.root.parent.name]
    # After a power cut, data that was not synced to the disk is lost: the files are empty.
    noted = image.root.parent / "image.json"
    write_json(noted, {**(read_json(noted) or {}), "boot_id": "another"})
    last = await opened(tmp_path, clock)
    assert (await refused(last, "a:1"))[0] == "ErrImageNeverPull"
    await last.close()
    assert unpacked(tmp_path) == []


async def test_an_image_that_cannot_be_removed_is_still_had(
    tmp_path: Path, folder: Path, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    save(folder / "a.tar", "a:1")
    store = await opened(tmp_path, clock)
    image = await store.ensure("a:1")
    clock.advance(200)

    def refuse(*_: Any, **__: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(store_module.shutil, "disk_usage", a_disk(90))
    monkeypatch.setattr(store_module.os, "rename", refuse)
    with pytest.raises(OSError, match="No space"):
        await store.collect(())
    assert await store.ensure("a:1") is image
    monkeypatch.undo()
    monkeypatch.setattr(store_module.shutil, "disk_usage", a_disk(100))
    monkeypatch.setattr(store_module.tempfile, "mkdtemp", refuse)  # simulate a full disk
    clock.advance(200)
    await store.collect(())
    assert unpacked(tmp_path) == []


async def test_what_else_is_in_its_directory_is_left_alone(tmp_path: Path, folder: Path, clock: ManualClock) -> None:
    (tmp_path / "unpacked/logos").mkdir(parents=True)
    (tmp_path / "unpacked/notes").write_text("mine")
    save(folder / "a.tar", "a:1")
    store = await opened(tmp_path, clock)
    assert (await store.ensure("a:1")).root.is_dir()
    await store.close()
    assert {"notes", "logos"} <= set(unpacked(tmp_path))


@pytest.mark.quick
async def test_unused_images_go_when_the_disk_is_full_or_their_archive_has_gone(
    tmp_path: Path, folder: Path, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = ("used", "kept", "orphan")
    for name in names:
        save(folder / f"{name}.tar", name, image=Made(config={"Cmd": [name]}))
    store = await opened(tmp_path, clock)
    used, kept, orphan = [await store.ensure(name) for name in names]
    save(folder / "more.tar", "more", image=Made(config={"Cmd": ["more"]}))
    (folder / "orphan.tar").unlink()
    (folder / "used.tar").unlink()
    monkeypatch.setattr(store_module.shutil, "disk_usage", a_disk(50))
    await store.collect({used.digest})
    assert len(unpacked(tmp_path)) == 3, "a container may be about to start"
    clock.advance(200)
    await store.collect({used.digest})
    assert [image.root.exists() for image in (used, kept, orphan)] == [True, True, False]
    await store.ensure("more")
    clock.advance(200)
    # Removing the least recently used image is enough.
    monkeypatch.setattr(store_module.shutil, "disk_usage", lambda _: a_disk(90 if kept.root.exists() else 70)(tmp_path))
    await store.collect({used.digest})
    assert len(unpacked(tmp_path)) == 2
    monkeypatch.setattr(store_module.shutil, "disk_usage", a_disk(90))
    await store.collect({used.digest})
    assert unpacked(tmp_path) == [used.root.parent.name]
    assert (await store.ensure("kept")).root.exists(), "it is unpacked again"


async def test_a_name_that_is_nearly_there_is_told(tmp_path: Path, folder: Path, clock: ManualClock) -> None:
    """podman names an image that it has built ``localhost/app``, but the short name ``app`` refers to Docker Hub."""
    save(folder / "app.tar", "localhost/app:1")
    (folder / "copied").mkdir()
    save(folder / "my app.tar")
    store = await opened(tmp_path, clock)
    why = (await refused(store, "app:1"))[1]
    assert "my app.tar (no image in it has a name that images can have)" in why
    assert why.endswith("Perhaps you mean localhost/app:1")
    assert "not read: copied (it has no manifest.json or index.json at its top: it is still being written" in why
    await store.close()


async def test_the_image_for_this_machine_goes_before_a_newer_one(
    tmp_path: Path, folder: Path, clock: ManualClock
) -> None:
    save(folder / "a.tar", "a:1")
    os.utime(folder / "a.tar", (1, 1))
    save(folder / "arm.tar", "a:1", "b:1", image=Made(platform="linux/other"))
    save(folder / "none.tar", "c:1", image=Made(platform="/"))
    store = await opened(tmp_path, clock)
    assert (await store.ensure("a:1")).root.exists()
    assert "is for linux/other, and this machine is " in (await refused(store, "b:1"))[1]
    assert (await store.ensure("c:1")).root.exists(), "containerd also tries an image that names no platform"
    await store.close()


async def test_volumes_that_an_image_only_declares_are_there(tmp_path: Path, folder: Path, clock: ManualClock) -> None:
    volumes = ["/data/vol", "/link/in", "file/x", "/loop/x", "/" + "x" * 300, "/nul\0", "/.."]
    made = layer(file=b"", link=link("/target"), loop=link("loop"))
    save(folder / "a.tar", "a:1", image=Made([made], {"Volumes": {path: {} for path in volumes}}))
    store = await opened(tmp_path, clock)
    root = (await store.ensure("a:1")).root
    assert (root / "data/vol").stat().st_mode & 0o777 == 0o755
    assert (root / "target/in").is_dir()
    assert sorted(os.listdir(root)) == ["data", "file", "link", "loop", "target"]
    save(folder / "b.tar", "b:1", image=Made(config={"Volumes": {f"/{number}": {} for number in range(101)}}))
    assert "more than 100 volumes" in (await refused(store, "b:1"))[1]
    await store.close()


async def test_a_layout_that_is_copied_with_its_index_first_is_had_when_it_is_whole(
    tmp_path: Path, folder: Path, clock: ManualClock
) -> None:
    blobs, entry = Made().blobs()
    os.utime(write_layout(folder / "a", {}, entry) / "index.json", (1, 1))
    store = await opened(tmp_path, clock)
    reason, why = await refused(store, "a")
    assert (reason, "is missing: it is damaged, or still being written" in why) == ("ErrImagePull", True)
    os.utime(write_layout(folder / "a", blobs, entry) / "index.json", (1, 1))
    assert (await store.ensure("a")).root.is_dir()
    await store.close()


@pytest.mark.quick
async def test_an_image_that_a_container_has_just_asked_for_stays_although_a_collection_has_chosen_it(
    tmp_path: Path, folder: Path, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    save(folder / "a.tar", "a:1")
    store = await opened(tmp_path, clock)
    image = await store.ensure("a:1")
    monkeypatch.setattr(store_module.shutil, "disk_usage", a_disk(90))
    await store._remove_unused([image.digest], {})
    assert image.root.exists()


@pytest.mark.quick
async def test_a_user_cannot_remove_an_image_that_a_starting_pod_waits_for(
    tmp_path: Path, folder: Path, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    save(folder / "a.tar", "a:1")
    store = await opened(tmp_path, clock)
    image = await store.ensure("a:1")
    (folder / "a.tar").unlink()
    monkeypatch.setattr(store, "_awaited", {image.digest})
    with pytest.raises(ImageError, match="a pod that is starting"):
        await store.remove("a:1", {})
