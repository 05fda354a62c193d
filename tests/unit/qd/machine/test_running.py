"""The processes of a machine: command lines, certificates and shutdown. Also its systemd unit."""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
import signal
import subprocess
import sys
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import cast

import pytest

from controlplane.__main__ import main as replica
from controlplane.base.clock import ManualClock, SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.security import identity
from controlplane.base.security.pki import read_certificate
from controlplane.local.environment import environment
from controlplane.local.pki import Pki
from controlplane.local.processes import ProcessError
from controlplane.qd.cli.join import survives
from controlplane.qd.cli.server import _greet_founder, greet, run, until_stopped
from controlplane.qd.cli_common.common import CommandError
from controlplane.qd.machine import life
from controlplane.qd.machine.cluster import ClusterClient
from controlplane.qd.machine.leftovers import end_if_stopped, is_left
from controlplane.qd.machine.running import (
    AGENT,
    COMMAND,
    MAKE_ROOM,
    REPLICA,
    MachineProcesses,
    MachineRemovedError,
    agent_argv,
    certificate,
    processes_of,
    replica_argv,
)
from controlplane.qd.machine.settings import MachineSettings
from controlplane.qd.machine.unit import check_unit, install, renew, unit_text
from controlplane.transport.tls import TlsFiles
from node.__main__ import main as agent
from tests.e2e.support import wait_until
from tests.unit.local.support import script
from tests.unit.qd.machine.settings_support import FOUNDER, a_machine

FILES = TlsFiles(Path("ca.crt"), Path("m.crt"), Path("m.key"))
JOINED = replace(
    FOUNDER, name="m2", address="10.0.0.2", endpoints=("10.0.0.1:7410",), cluster_flags=("--heartbeat-ms", "50")
)


@pytest.mark.parametrize("machine", [FOUNDER, JOINED])
def test_both_programs_know_their_flags(machine: MachineSettings) -> None:
    found = replica.make_context("replica", replica_argv(machine, Path("/d"), FILES)[3:]).params
    assert (found["name"], found["cluster_token"]) == (machine.name, "t")
    assert found["initial_cluster_state"] == ("existing" if machine is JOINED else "new")
    assert found["join"] == ("10.0.0.1:7410" if machine is JOINED else "")
    found = agent.make_context("agent", agent_argv(machine, Path("/d"), FILES)[3:]).params
    assert found["pod_network"] == FOUNDER.cluster_cidr
    assert found["endpoints"].split(",")[0] == machine.client


def test_pods_on_loopback_need_no_routes() -> None:
    assert "--pod-network" not in agent_argv(replace(FOUNDER, cluster_cidr="127.128.0.0/16"), Path("/d"), FILES)


def test_a_certificate_follows_the_machines_address(tmp_path: Path) -> None:
    Pki.create(tmp_path / "pki")
    node = identity.node("m1")
    before = certificate(tmp_path, FOUNDER, node).cert.read_bytes()
    assert certificate(tmp_path, FOUNDER, node).cert.read_bytes() == before
    moved = replace(FOUNDER, address="10.0.0.9")
    assert "10.0.0.9" in read_certificate(certificate(tmp_path, moved, node).cert.read_bytes()).names
    (tmp_path / "pki" / "ca.key").unlink()
    assert certificate(tmp_path, moved, node).cert.is_file()
    with pytest.raises(ConfigError, match="--rejoin"):
        certificate(tmp_path, FOUNDER, node)


def test_only_a_replica_is_called_kubernetes(tmp_path: Path) -> None:
    Pki.create(tmp_path / "pki")
    names = {
        who.kind: read_certificate(certificate(tmp_path, FOUNDER, who).cert.read_bytes()).names
        for who in (identity.member("m1"), identity.node("m1"))
    }
    assert "kubernetes" in names[identity.IdentityKind.MEMBER]
    assert "kubernetes" not in names[identity.IdentityKind.NODE]


def test_one_command_at_a_time_watches_a_machine(tmp_path: Path) -> None:
    with MachineProcesses(tmp_path, say=print), pytest.raises(ConfigError, match="is running already"):
        MachineProcesses(tmp_path, say=print).__enter__()
    with MachineProcesses(tmp_path, say=print):
        pass


@pytest.mark.parametrize(
    ("others", "advice"),
    [((), "disk, or run `qd server --restore"), (("192.0.2.9:7410",), "qd join ADDRESS --token.*qd server --restore")],
)
def test_a_replica_that_lost_its_data_does_not_come_back_as_who_it_was(tmp_path: Path, others, advice) -> None:
    with MachineProcesses(tmp_path, say=print) as running, pytest.raises(ConfigError, match=advice):
        running.start(replace(FOUNDER, started=True, endpoints=others))


async def test_a_process_that_ends_soon_ends_the_command_with_its_last_words(tmp_path: Path) -> None:
    with MachineProcesses(tmp_path, say=print) as running:
        running._start("replica", [sys.executable, "-c", "import sys; sys.exit('the disk is full')"])
        with pytest.raises(ProcessError, match="the disk is full"):
            await running.watch()


SLEEP = [sys.executable, "-c", "import time; time.sleep(600)"]


def listener(told: Path, *signals: signal.Signals) -> list[str]:
    """A program that ends at the first of these signals, and records which one it was."""
    code = (
        "import signal, pathlib\n"
        f"signals = {[int(one) for one in signals]}\n"
        # a signal that arrives before the program waits is not lost
        "signal.pthread_sigmask(signal.SIG_BLOCK, signals)\n"
        f"pathlib.Path({str(told)!r}).write_text('listens')\n"
        f"pathlib.Path({str(told)!r}).write_text(str(int(signal.sigwait(signals))))"
    )
    return [sys.executable, "-c", code]


def left_by_an_earlier_command(folder: Path, name: str, argv: list[str]) -> int:
    return processes_of(folder).start(name, argv, env=environment(), cwd=folder)


def test_a_new_replica_that_does_not_start_leaves_the_agent_of_the_old_release_its_pods(tmp_path: Path) -> None:
    pid = left_by_an_earlier_command(tmp_path, AGENT, SLEEP)
    running = MachineProcesses(tmp_path, say=print).__enter__()
    running._start(REPLICA, SLEEP)
    running.__exit__(ProcessError)
    assert running.processes.pid(REPLICA) is None
    assert running.processes.pid(AGENT) == pid
    with MachineProcesses(tmp_path, say=print) as running:
        running._start(REPLICA, SLEEP)
    assert running.processes.pid(AGENT) is None, "a command that is asked to end ends the whole machine"


@pytest.mark.parametrize(("node", "said"), [(True, MAKE_ROOM), (False, signal.SIGPWR)])
def test_an_agent_leaves_its_pods_to_the_next_one_if_there_will_be_one(
    tmp_path: Path, monkeypatch, *, node: bool, said: signal.Signals
) -> None:
    """Regression: after `kill -9` of `qd server`, `qd server --no-node` left pods that nobody ever ended."""
    monkeypatch.setattr("controlplane.qd.machine.running.call_stand_in", lambda *_: None)
    told = tmp_path / "told"
    left_by_an_earlier_command(tmp_path, AGENT, listener(told, MAKE_ROOM, signal.SIGPWR))
    wait_until(lambda: told.exists() and told.read_text() == "listens", 60)
    with MachineProcesses(tmp_path, say=print) as running:
        # Starting the next agent fails here, because it needs an address of this machine and a certificate.
        with nullcontext() if not node else pytest.raises(ConfigError):
            running.start_agent(replace(FOUNDER, address="192.0.2.1", node=node))
        assert told.read_text() == str(int(said))
        assert running.processes.pid(AGENT) is None


@pytest.mark.parametrize("why", ["restart", "shutdown", "--stop-pods", "SIGPWR"])
def test_a_stop_ends_the_pods_only_at_a_shutdown_or_on_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, why: str
) -> None:
    monkeypatch.setattr("controlplane.qd.machine.running.is_shutting_down", lambda: why == "shutdown")
    told = tmp_path / "told"
    with MachineProcesses(tmp_path, say=print) as running:
        running._machine = replace(FOUNDER, leave_pods=False) if why == "--stop-pods" else FOUNDER
        running.ends_pods = why == "SIGPWR"
        running._start(AGENT, listener(told, signal.SIGPWR, signal.SIGTERM, MAKE_ROOM))
        wait_until(lambda: told.exists() and told.read_text() == "listens", 60)
    assert told.read_text() == str(int(MAKE_ROOM if why == "restart" else signal.SIGPWR))


class SleepDrivenClock(SystemClock):
    """A clock whose time advances only by sleeps."""

    now_s = 1000.0

    def monotonic(self) -> float:
        return self.now_s

    async def sleep(self, seconds: float) -> None:
        self.now_s += seconds
        await asyncio.sleep(0.01)


async def test_a_replica_that_ends_again_and_again_does_not_take_the_pods_with_it(tmp_path: Path) -> None:
    """Regression: if the replica ended twice within ten seconds, the command ended, and with it the agent and all
    pods."""
    clock = SleepDrivenClock()
    said: list[str] = []
    thrice = asyncio.Event()

    def say(text: str) -> None:
        said.append(text)
        if len(said) == 3:
            thrice.set()

    with MachineProcesses(tmp_path, say=say, clock=clock) as running:
        running._start(AGENT, SLEEP)
        pid = running.processes.pid(AGENT)
        running._start(REPLICA, ["/bin/sh", "-c", ":"])
        clock.now_s += 60  # the replica had been serving for a while
        watching = asyncio.create_task(running.watch())
        thrice_started = asyncio.create_task(thrice.wait())
        await asyncio.wait({watching, thrice_started}, timeout=60, return_when=asyncio.FIRST_COMPLETED)
        assert thrice.is_set(), said
        assert clock.now_s >= 1060 + 20, "not more often than every ten seconds"
        assert running.processes.pid(AGENT) == pid
        watching.cancel()


async def test_a_killed_agent_is_restarted_and_announced_before_the_next_look(tmp_path: Path, monkeypatch) -> None:
    sent, clock = asyncio.Queue(), ManualClock(wall_ms=SystemClock().wall_ms())
    monkeypatch.setattr("controlplane.qd.machine.agent_restart._send", lambda message, *_: sent.put(message.restart))
    Pki.create(tmp_path / "pki")
    certificate(tmp_path, FOUNDER, identity.node("m1"))
    FOUNDER.save(tmp_path)
    (tmp_path / "node").mkdir()
    (tmp_path / "node" / "lock").write_text("b1")
    with MachineProcesses(tmp_path, say=print, clock=clock) as running:
        running._start(AGENT, SLEEP)
        clock.advance(60)
        watching = asyncio.create_task(running.watch())
        await asyncio.sleep(0)
        running.processes.signal(AGENT, signal.SIGKILL)
        restart = await asyncio.wait_for(sent.get(), 60)
        watching.cancel()
        assert (restart.node_name, restart.boot_id, running.has_agent()) == ("m1", "b1", True)


async def test_a_full_disk_does_not_end_the_pods(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: when restarting a replica or truncating a log failed because of a full disk, the whole machine
    ended."""

    def full(*_: object, **_options: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), "on a disk")

    clock = SleepDrivenClock()
    said: list[str] = []
    twice = asyncio.Event()

    def say(text: str) -> None:
        said.append(text)
        if "No space left on device" in text:
            monkeypatch.undo()
        elif len(said) > 1:
            twice.set()

    with MachineProcesses(tmp_path, say=say, clock=clock) as running:
        running._start(REPLICA, ["/bin/sh", "-c", "echo has served"])
        wait_until(lambda: running.processes.pid(REPLICA) is None, 60)
        clock.now_s += 60
        monkeypatch.setattr("controlplane.base.files.log_files.LOG_BYTES_MAX", 1)
        monkeypatch.setattr(shutil, "copyfile", full)
        monkeypatch.setattr(running.processes, "enlist", full)
        watching = asyncio.create_task(running.watch())
        started = asyncio.create_task(twice.wait())
        await asyncio.wait({watching, started}, timeout=60, return_when=asyncio.FIRST_COMPLETED)
        assert twice.is_set(), said
        watching.cancel()


def test_a_stop_while_the_command_begins_anew_is_not_lost(tmp_path: Path) -> None:
    """Regression: after `systemctl reload`, a `stop` within a second left the replica and the agent running."""
    new = tmp_path / "new.py"
    new.write_text(
        "import asyncio\n"
        "input('begins')\n"
        "from controlplane.qd.cli.server import until_stopped\n"
        "print(asyncio.run(until_stopped(asyncio.sleep(600), anew=lambda: print('anew'))))\n"
    )
    old = f"import sys; from controlplane.qd.machine.running import *; sys.argv = [{str(new)!r}]; begin_anew('/d')"
    command = [sys.executable, "-c", old]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment()
    ) as running:
        assert running.stdout is not None
        assert running.stdout.read(6) == "begins"
        running.send_signal(signal.SIGTERM)
        running.send_signal(MAKE_ROOM)
        assert running.communicate("\n", timeout=60)[0] == "None\n"
    assert running.returncode == 0


async def test_who_is_told_to_stop_does_not_begin_anew(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: if `qd upgrade` ran while `qd server` was waiting for its pods to end, the server stopped and then
    started again."""

    async def live(*_: object, **__: object) -> None:
        signal.raise_signal(signal.SIGTERM)
        await asyncio.sleep(600)

    begun: list[Path] = []
    monkeypatch.setattr(life, "live", live)
    monkeypatch.setattr("controlplane.qd.machine.running.begin_anew", begun.append)
    await run(MachineProcesses(tmp_path, say=print), FOUNDER, greet)
    signal.raise_signal(MAKE_ROOM)
    await asyncio.sleep(0.1)
    assert not begun


async def test_a_replica_that_has_served_is_started_again_however_soon_it_ends(tmp_path: Path) -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        http = server.sockets[0].getsockname()[1]
        with MachineProcesses(tmp_path, say=print, clock=SleepDrivenClock()) as running:
            running._start(REPLICA, SLEEP)
            await running.ready(replace(FOUNDER, address="127.0.0.1", port=http - 2))
            running.processes.stop([REPLICA])
            running._check_lived(REPLICA)  # this raises no error, because the replica has been ready


async def test_systemd_is_told_not_to_start_a_machine_again_that_was_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def removed(*_: object, **__: object) -> None:
        raise MachineRemovedError("this machine was removed")

    monkeypatch.setattr(life, "live", removed)
    with pytest.raises(CommandError, match="was removed") as ended:
        await run(MachineProcesses(tmp_path, say=print), FOUNDER, greet)
    assert f"\nRestartPreventExitStatus={ended.value.exit_code}\n" in unit_text(Path("/usr/bin/qd"), tmp_path)


async def test_who_was_removed_is_told_so_and_not_started_again(tmp_path: Path) -> None:
    words = "quarterdeck: replica m2 stopped: member m2 (2ef4) was removed from the cluster at index 30"
    said: list[str] = []
    with MachineProcesses(tmp_path, say=said.append) as running:
        running._start("replica", [sys.executable, "-c", f"import sys; sys.exit({words!r})"])
        running._started_s["replica"] -= 60
        with pytest.raises(MachineRemovedError, match=r"keeps this machine's volumes$"):
            await running.watch()
    assert not said


@pytest.mark.needs("systemd-analyze", "systemd")
def test_systemd_knows_every_word_of_the_unit(tmp_path: Path) -> None:
    path = tmp_path / "quarterdeck.service"
    path.write_text(unit_text(Path("/bin/true"), tmp_path / "a b%"))
    done = subprocess.run(["systemd-analyze", "verify", str(path)], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    # systemd-analyze does not treat an unknown key as an error. DelegateSubgroup exists since version 254.
    assert [line for line in done.stderr.splitlines() if "DelegateSubgroup" not in line] == []


def test_the_unit_is_written_and_how_to_start_it_is_said_where_systemd_does_not_run(tmp_path: Path) -> None:
    said: list[str] = []
    install(a_machine(tmp_path / "a b%"), said.append, units=tmp_path, booted=tmp_path / "no-systemd")
    path = tmp_path / "quarterdeck.service"
    assert said[0] == f"written: {path}"
    assert "systemctl enable --now quarterdeck.service" in said[1]
    assert f'server --data-dir "{tmp_path}/a b%%"\n' in path.read_text()
    assert "server --data-dir /var/lib/quarterdeck\n" in unit_text(Path("/usr/bin/qd"), Path("/var/lib/quarterdeck"))


def test_the_service_gets_the_proxy_of_the_installation_in_a_private_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: behind a proxy, pulls worked in a terminal, and failed after `--install`."""
    folder, path, said = a_machine(tmp_path / "m"), tmp_path / "quarterdeck.service.env", list[str]()
    path.write_text("HTTPS_PROXY=old\nSSL_CERT_FILE=/own.pem\n")
    for variables in ({"https_proxy": 'http://me:se"cr$et@proxy.test', "OTHER": "x"}, {}):  # sudo drops the variables
        monkeypatch.setattr(os, "environ", variables)
        install(folder, said.append, units=tmp_path, booted=tmp_path / "no-systemd")
        assert path.read_text() == 'SSL_CERT_FILE=/own.pem\nhttps_proxy="http://me:se\\"cr$et@proxy.test"\n'
    assert path.stat().st_mode & 0o777 == 0o600
    assert "cr$et" not in "".join(said)
    assert f"EnvironmentFile=-/etc/systemd/system/{path.name}\n" in (tmp_path / "quarterdeck.service").read_text()


def test_a_program_that_selinux_forbids_to_services_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def check(enforce: str, label: str) -> None:
        (tmp_path / "enforce").write_text(enforce)
        monkeypatch.setattr(os, "getxattr", lambda *_: f"unconfined_u:object_r:{label}:s0\0".encode())
        check_unit(tmp_path / "m", units=tmp_path, selinux=tmp_path)

    check("0", "user_home_t")
    check("1", "bin_t")
    with pytest.raises(ConfigError, match=r"SELinux .* user_home_t.* /opt/quarterdeck"):
        check("1", "user_home_t")


def test_the_unit_of_one_machine_is_not_written_over_that_of_another(tmp_path: Path) -> None:
    """Regression: after a second `--install` with another `--data-dir`, the first machine did not start at the next
    boot."""
    first = a_machine(tmp_path / "a b%")
    check_unit(first, units=tmp_path)
    install(first, print, units=tmp_path, booted=tmp_path / "no-systemd")
    check_unit(first, units=tmp_path)  # installing again is allowed, for other settings or a newer release
    with pytest.raises(ConfigError, match=f"use --data-dir {first}"):
        check_unit(tmp_path / "second", units=tmp_path)


@pytest.mark.parametrize("text", [b"", b"[Service]\nExecStart=/bin/caf\xe9\n"])
def test_a_unit_of_somebody_elses_is_not_written_over(tmp_path: Path, text: bytes) -> None:
    (tmp_path / "quarterdeck.service").write_bytes(text)
    with pytest.raises(ConfigError, match="not written by this command"):
        check_unit(tmp_path / "m", units=tmp_path)


def test_an_upgrade_rewrites_the_unit_of_an_earlier_release_and_no_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script(tmp_path / "systemctl", f'echo "$@" >>{tmp_path}/asked')
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    folder, path, said = a_machine(tmp_path / "m"), tmp_path / "quarterdeck.service", list[str]()
    renew(folder, FOUNDER, said.append, units=tmp_path)
    assert not path.exists(), "this machine is not installed"
    install(folder, print, units=tmp_path, booted=tmp_path / "no-systemd")
    written = path.read_text()
    renew(folder, FOUNDER, said.append, units=tmp_path)
    assert not said
    path.write_text(written.replace("KillMode=process\n", ""))
    renew(folder, FOUNDER, said.append, units=tmp_path)
    assert (said, path.read_text()) == ([f"rewritten: {path}"], written)
    assert (tmp_path / "asked").read_text() == "daemon-reload\n"
    path.write_text("[Service]\nExecStart=/bin/cafe\n")
    renew(folder, FOUNDER, said.append, units=tmp_path)
    assert "cafe" in path.read_text()


@pytest.mark.parametrize(
    ("states", "ended"),
    [
        (["activating", "inactive", "inactive", "inactive"], True),
        (["deactivating", "failed", "failed", "failed"], True),  # the service was stopped after the command had crashed
        (["activating", "failed", "activating", "active"], False),
    ],
)
async def test_a_service_that_is_stopped_after_a_crash_leaves_nothing_running(
    states: list[str], ended: bool, tmp_path: Path
) -> None:
    """Regression: if the service was stopped after a crash and before systemd restarted the command, the pods kept
    running."""
    folder = a_machine(tmp_path / "m")
    processes = processes_of(folder)
    assert not is_left(folder, FOUNDER)
    for name in (REPLICA, AGENT):
        processes.start(name, SLEEP, env=dict(os.environ), cwd=folder)
    assert is_left(folder, FOUNDER)

    def state() -> str:
        if len(states) == 1:  # the command that systemd restarts does the same
            processes.enlist(COMMAND, os.getpid(), sys.argv)
        return states.pop(0)

    try:
        assert await end_if_stopped(folder, FOUNDER, state, SleepDrivenClock()) == ended
        assert is_left(folder, FOUNDER) != ended
    finally:
        processes.stop([REPLICA, AGENT])


def test_the_unit_never_founds_a_cluster_where_a_disk_is_missing(tmp_path: Path) -> None:
    lines = unit_text(Path("/usr/bin/qd"), Path("/data/a b%")).splitlines()
    assert 'RequiresMountsFor="/data/a b%%"' in lines
    assert "AssertPathExists=/data/a b%%/machine.json" in lines


def test_the_unit_runs_the_command_that_was_typed_wherever_pip_has_put_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a virtual environment, Debian's Python is /usr/bin/python3, but its pip installs /usr/local/bin/qd."""
    monkeypatch.setattr(sys, "executable", "/usr/bin/python3")
    folder = a_machine(tmp_path / "m")
    for typed, found in (
        ("/usr/local/bin/qd", "/usr/local/bin/qd"),
        ("/x/controlplane/qd/cli/__main__.py", "/usr/bin/qd"),
    ):
        monkeypatch.setattr(sys, "argv", [typed, "server"])
        install(folder, print, units=tmp_path, booted=tmp_path / "no-systemd")
        assert f"ExecStart={found} server" in (tmp_path / "quarterdeck.service").read_text()


def test_who_installs_a_machine_that_does_not_start_is_told_why(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    programs = tmp_path / "bin"
    programs.mkdir()
    for name, text in (
        ("systemctl", '[ "$1" != is-active ] || echo activating'),
        ("journalctl", "echo the port is in use"),
    ):
        (programs / name).write_text(f"#!/bin/sh\n{text}\n")
        (programs / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(programs))
    monkeypatch.setattr("controlplane.qd.machine.unit._ASK_S", 60.0)  # a busy machine may be slow
    machine = replace(FOUNDER, address="127.0.0.1", port=1)  # nothing listens there
    with pytest.raises(ConfigError, match=r"does not start; systemd tries again.*\nthe port is in use"):
        install(a_machine(tmp_path / "m", machine), print, units=tmp_path, booted=tmp_path)


async def test_ctrl_c_ends_the_wait_for_a_machine_that_was_installed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: `qd join --install` did not react to Ctrl-C for a minute."""

    def systemctl(command: list[str], **_: object) -> subprocess.CompletedProcess[str]:
        """A real program's signal could interrupt Popen, which would then never wait for that program."""
        if "is-active" in command:
            signal.raise_signal(signal.SIGINT)
        return subprocess.CompletedProcess(command, 0, "", "")

    monkeypatch.setattr(subprocess, "run", systemctl)
    folder = a_machine(tmp_path / "m", replace(FOUNDER, address="127.0.0.1", port=1))  # nothing listens there
    await until_stopped(asyncio.sleep(0))  # joining does the same before
    with pytest.raises(KeyboardInterrupt):
        install(folder, print, units=tmp_path, booted=tmp_path)


async def test_tokens_do_not_get_into_the_journal_that_others_may_read(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    found = os.fstat(1)
    monkeypatch.setenv("JOURNAL_STREAM", f"{found.st_dev}:{found.st_ino}")
    no_cluster = cast("ClusterClient", object())  # the function would request a token from this client
    await _greet_founder(FOUNDER, no_cluster, folder=Path("/d"))
    assert "qd join" not in "".join(capfd.readouterr())


@pytest.mark.parametrize(
    ("words", "pods_s"),
    [
        ((), 10 + 10),  # pods of the class system-cluster-critical end after the others
        (("--shutdown-grace=40",), 40 + 40),
        (("--label", "a=b", "--shutdown-grace", "5", "--shutdown-grace-by-priority=0=60,100000=20"), 5 + 60 + 20),
        (("--shutdown-grace=soon",), 0),  # no agent starts with this value
        (("--shutdown-grace=nan",), 86_390),
    ],
)
def test_stopping_waits_as_long_as_pods_may_take(words: tuple[str, ...], pods_s: float) -> None:
    machine = replace(FOUNDER, node_args=words)
    assert machine.agent_stop_s == pods_s + 10
    unit = unit_text(Path("/usr/bin/qd"), Path("/d"), agent_stop_s=machine.agent_stop_s)
    assert f"TimeoutStopSec={pods_s + 40}\n" in unit, "the replica ends after them"


@pytest.mark.parametrize(
    ("words", "grace_s"),
    [("", 0), ("--shutdown-grace-ms=60000", 60), ("--shutdown-grace-ms 1500", 1.5), ("--shutdown-grace-ms=-1", 0)],
)
def test_the_grace_period_of_the_replica_comes_from_its_flag(words: str, grace_s: float) -> None:
    assert replace(FOUNDER, replica_args=tuple(words.split())).replica_grace_s == grace_s


@pytest.mark.parametrize(
    ("replicas", "said"),
    [(1, "loss of none"), (2, "loss of none, as with 1. With one more"), (3, "loss of 1"), (4, "as with 3")],
)
def test_what_a_cluster_survives_is_said(replicas: int, said: str) -> None:
    assert said in survives(replicas)
