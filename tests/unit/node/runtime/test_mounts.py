"""Volumes are mounted at their paths, in mount namespaces that only the container sees."""

from __future__ import annotations

import os
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand
from node.layout import Layout
from node.runtime.base import STDOUT, ContainerState, CreateError, Mount
from node.runtime.mounts import MountNamespaces
from node.runtime.process import ProcessRuntime
from tests.unit.node.runtime.mounts_support import KINDS
from tests.unit.node.runtime.process_support import UID, run


class Host:
    """A runtime with volumes, and directories on the host that must stay unchanged."""

    def __init__(self, tmp_path: Path, kind: str, *, mounts: bool = True) -> None:
        self.layout = Layout(tmp_path / "state")
        self.layout.prepare()
        self.namespaces = MountNamespaces(kind) if kind else None
        self.runtime = ProcessRuntime(
            self.layout, clock=SystemClock(), rand=SystemRand(), mounts=mounts, find_namespaces=self._find_namespaces
        )
        self.volume = tmp_path / "volume"
        self.volume.mkdir()
        (self.volume / "file").write_text("of the volume\n")
        self._attempt = -1

    async def _find_namespaces(self) -> MountNamespaces | None:
        return self.namespaces

    async def prints(self, script: str, *mounts: Mount, open_files_max: int = 0) -> str:
        """Return all output of a container, or the reason why it cannot start."""
        self._attempt += 1
        links = {one.path.lstrip("/"): one.source / one.inside for one in mounts}
        given = {"mounts": mounts, "links": links, "open_files_max": open_files_max}
        info = await run(self.runtime, "sh", "-c", script, attempt=self._attempt, **given)
        ended = await self.runtime.wait(info.id)
        return ended.message if ended.reason == "StartError" else ended.log_path.read_text()


@pytest.fixture(params=KINDS)
async def host(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Host]:
    made = Host(tmp_path, request.param)
    await made.runtime.start()
    yield made
    for info in made.runtime.list_containers():
        if info.state is not ContainerState.EXITED:
            await made.runtime.stop_container(info.id, 0)
    await made.runtime.close()


async def test_volumes_are_at_their_places_and_nothing_is_made_on_the_host(host: Host) -> None:

    def on_the_host() -> list[str]:
        """The host's entries whose names the tests use. Other programs may change other entries."""
        return [name for place in ("/", "/run", "/etc") for name in os.listdir(place) if name.startswith("qd-")]

    before = on_the_host()
    mounts = [
        Mount("/qd-data/deep", host.volume),
        Mount("/qd-data/deep/closed", host.volume, read_only=True),
        Mount("/var/run/qd-secrets/token", host.volume, "file", read_only=True),
        Mount("/etc/qd-app", host.volume, read_only=True),
    ]
    script = "cat /qd-data/deep/file /run/qd-secrets/token /etc/qd-app/file qd-data/deep/file; touch /qd-data/deep/new"
    assert await host.prints(script, *mounts) == "of the volume\n" * 4
    assert (host.volume / "new").exists()
    assert "Read-only file system" in await host.prints("touch /qd-data/deep/closed/x", *mounts)
    assert "Read-only file system" in await host.prints("echo > /var/run/qd-secrets/token", *mounts)
    assert on_the_host() == before


async def test_a_volume_may_be_in_a_read_only_one_of_the_pod(host: Host, tmp_path: Path) -> None:
    """An example is a service account token below a Secret that is mounted at /var/run/secrets."""
    secret = host.layout.volume(UID, "secret")
    secret.mkdir(parents=True)
    (secret / "key").write_text("of the secret\n")
    inner = [Mount("/qd/in/deep", host.volume, read_only=True), Mount("/qd/one", host.volume, "file", read_only=True)]
    outer = Mount("/qd", secret, read_only=True)
    assert await host.prints("cat /qd/key /qd/in/deep/file /qd/one", *inner, outer) == (
        "of the secret\nof the volume\nof the volume\n"
    )
    for place in ("/qd", "/qd/in", "/qd/in/deep"):
        assert "Read-only file system" in await host.prints(f"touch {place}/new", *inner, outer)
    closed = Mount("/qd", host.volume, read_only=True)
    assert "Read-only file system" in await host.prints("true", closed, Mount("/qd/in", secret))
    assert os.listdir(host.volume) == ["file"], "nothing is made in a read-only directory of the host"


async def test_tmp_is_the_pods_own_and_the_rest_the_hosts(host: Host) -> None:
    mine, inode = Path("/tmp") / f"{os.getpid()}-qd", os.stat("/etc/passwd").st_ino
    assert await host.prints(f"echo mine > {mine}; stat -c %i /etc/passwd") == f"{inode}\n"
    assert not mine.exists()
    assert await host.prints(f"cat {mine}") == "mine\n", "the next container of the pod sees it"


async def test_a_program_in_the_hosts_tmp_is_reported_as_hidden(host: Host) -> None:
    """Regression: the message was only "No such file", although the file existed."""
    with tempfile.NamedTemporaryFile(dir="/tmp") as program:
        hidden = await host.runtime.wait((await run(host.runtime, program.name)).id)
    assert "looked for in the pod's own /tmp, which hides the host's; move the program" in hidden.message
    absent = await host.runtime.wait((await run(host.runtime, program.name, attempt=1)).id)
    assert absent.message.endswith("No such file or directory (looked for on this host)")


async def test_a_limit_of_open_files_is_the_programs_and_not_that_of_its_mounts(host: Host) -> None:
    mounts = [Mount(f"/run/qd/{n}", host.volume) for n in range(8)]
    assert await host.prints("ulimit -n", *mounts, open_files_max=12) == "12\n"


async def test_commands_see_what_the_container_sees(host: Host) -> None:
    info = await run(host.runtime, "sleep", "300", mounts=[Mount("/qd-data", host.volume)], working_dir="/qd-data")
    done = await host.runtime.exec_sync(info.id, ["sh", "-c", "pwd; cat /qd-data/file"], 60)
    assert (done.exit_code, done.output) == (0, "/qd-data\nof the volume\n")
    command = await host.runtime.exec(info.id, ["cat", "file"], stdin=False, tty=True)
    assert b"".join([data async for _, data in command.output()]) == b"of the volume\r\n"
    await command.end()


async def test_a_container_has_the_pods_hostname_and_the_host_keeps_its_own(host: Host) -> None:
    """The programs of StatefulSets derive their ordinal from the hostname."""
    before = os.uname().nodename
    ended = await host.runtime.wait((await run(host.runtime, "uname", "-n", hostname="db-0")).id)
    assert ended.log_path.read_text() == "db-0\n"
    info = await run(host.runtime, "sleep", "300", attempt=1, hostname="db-0")
    done = await host.runtime.exec_sync(info.id, ["uname", "-n"], 60)
    assert (done.exit_code, done.output) == (0, "db-0\n")
    assert os.uname().nodename == before != "db-0"


async def test_commands_run_in_a_container_that_has_the_hosts_name(host: Host) -> None:
    """Older agents started containers without a hostname of their own."""
    info = await run(host.runtime, "sleep", "300")
    done = await host.runtime.exec_sync(info.id, ["uname", "-n"], 60)
    assert (done.exit_code, done.output) == (0, f"{os.uname().nodename}\n")


async def test_programs_are_looked_for_from_the_working_directory_on(host: Host) -> None:
    """An empty entry in PATH means the working directory, and other entries may be relative to it."""
    (host.volume / "bin").mkdir()
    for program in (host.volume / "start", host.volume / "bin" / "tool"):
        program.write_text("#!/bin/sh\necho ran; exec /bin/sleep 300\n")
        program.chmod(0o755)
    env = {"PATH": ":bin"}
    info = await run(host.runtime, "start", env=env, mounts=[Mount("/qd-data", host.volume)], working_dir="/qd-data")
    assert info.state is ContainerState.RUNNING, info.message
    command = await host.runtime.exec(info.id, ["tool"], stdin=False, tty=False)
    assert await anext(command.output()) == (STDOUT, b"ran\n")
    await command.end()


async def test_a_link_in_a_volume_leads_nowhere_else(host: Host, tmp_path: Path) -> None:
    """Regression: a container that writes to a volume could make the agent create or show files with the agent's
    rights."""
    (tmp_path / "foreign").mkdir()
    (host.volume / "out").symlink_to(tmp_path / "foreign")
    through = [Mount("/qd-data", host.volume), Mount("/qd-data/out/x", host.volume)]
    assert "a link leads out of its volume" in await host.prints("true", *through)
    assert not list((tmp_path / "foreign").iterdir())
    assert "cross-device" in await host.prints("true", Mount("/qd-data", host.volume, "out"))


async def test_a_link_that_stays_in_its_volume_leads_to_the_mount_point(host: Host, tmp_path: Path) -> None:
    """Each key of a ConfigMap is such a link. Regression: no file could be mounted over a key."""
    (host.volume / "key").symlink_to("file")
    (tmp_path / "secret").write_text("of the secret\n")
    mounts = [Mount("/qd-data", host.volume, read_only=True), Mount("/qd-data/key", tmp_path, "secret")]
    assert await host.prints("cat /qd-data/key", *mounts) == "of the secret\n"


async def test_a_volume_hides_the_links_of_the_host(host: Host) -> None:
    mounts = [Mount("/var/run/qd-data", host.volume), Mount("/var", host.volume)]
    assert await host.prints("cat /var/run/qd-data/file", *mounts) == "of the volume\n"


async def test_no_container_starts_without_one_of_its_mounts(host: Host) -> None:
    """Regression: the mount was skipped, and the container's data was lost at its end."""
    for mount in (Mount("/qd-data", host.volume / "gone"), Mount("/qd-data", host.volume, "gone")):
        assert "volume/gone: No such file" in await host.prints("echo started", mount)


async def test_where_there_are_no_namespaces_links_lead_to_volumes(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(MountNamespaces, "check", lambda _: "unshare: Operation not permitted")
    assert await MountNamespaces.find() is None
    assert "event=no-mounts why='unshare: Operation not permitted'" in caplog.text
    host = Host(tmp_path, "")
    await host.runtime.start()
    assert await host.prints("cat qd-data/file", Mount("/qd-data", host.volume)) == "of the volume\n"
    await host.runtime.close()


@pytest.mark.parametrize("kind", ["", KINDS[0]])
async def test_a_container_cannot_have_links_made_elsewhere(tmp_path: Path, kind: str) -> None:
    """When a container starts again, its directory holds the links that it left there. This matters where volumes are
    only links."""
    host = Host(tmp_path, kind)
    foreign = tmp_path / "foreign"
    foreign.mkdir()
    await host.runtime.start()
    await host.prints(f"ln -s {foreign} app; mkdir data")
    mounts = [Mount("/app/data", host.volume), Mount("/data", host.volume)]
    if kind:
        assert await host.prints("cat /app/data/file /data/file", *mounts) == "of the volume\n" * 2
    else:
        with pytest.raises(CreateError, match="a symbolic link or a file is in the way"):
            await host.prints("true", *mounts)
    assert not list(foreign.iterdir())
    await host.runtime.close()


async def test_without_namespaces_volumes_in_volumes_come_in_any_order(tmp_path: Path) -> None:
    host = Host(tmp_path, "")
    (host.volume / "inner").mkdir()
    (host.volume / "inner" / "file").write_text("of the inner one\n")
    (tmp_path / "outer").mkdir()
    await host.runtime.start()
    mounts = [Mount("/data/in", host.volume, "inner"), Mount("/data", tmp_path / "outer")]
    assert await host.prints("cat data/in/file", *mounts) == "of the inner one\n"
    await host.runtime.close()


async def test_an_agent_may_do_without(tmp_path: Path) -> None:
    host = Host(tmp_path, KINDS[0], mounts=False)
    await host.runtime.start()
    assert "No such file" in await host.prints("cat /qd-data/file 2>&1", Mount("/qd-data", host.volume))
    await host.runtime.close()


def test_this_machine_is_found_to_have_them_or_says_why() -> None:
    for kind in KINDS:
        assert MountNamespaces(kind).check() == ""
