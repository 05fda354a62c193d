"""Runs the machine as a systemd service."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.base.files.atomic_files import write_private, write_public
from controlplane.base.processes.options import split_address
from controlplane.qd.machine import trial
from controlplane.qd.machine.settings import MachineSettings

__all__ = [
    "EXIT_REMOVED",
    "NAME",
    "check_mounted",
    "check_unit",
    "install",
    "is_installed",
    "is_run_by_systemd",
    "is_the_service",
    "remove_exemption",
    "remove_unit",
    "renew",
    "repair_own_unit",
    "speaks_to_journal",
    "stop_service",
    "unit_text",
]

#: The exit code of a machine that the cluster has removed. systemd does not restart the service after this exit code.
EXIT_REMOVED: Final = 4
NAME: Final = "quarterdeck.service"
_UNITS: Final = Path("/etc/systemd/system")
#: The file with the service's variables, beside the unit. Unlike the unit, it is private.
_VARIABLES: Final = f"{NAME}.env"
_PROXIES: Final = ("HTTPS_PROXY", "HTTP_PROXY", "NO_PROXY")
#: Matches the scope that the agent starts for its pods. systemctl accepts a pattern that matches nothing.
_PODS_SCOPE: Final = "quarterdeck-pods.*"
_SELINUX: Final = Path("/sys/fs/selinux")
#: The SELinux types of files in /home, /root, /tmp and /srv.
_FORBIDDEN_TYPES: Final = frozenset({"user_home_t", "admin_home_t", "user_tmp_t", "var_t"})
#: Prefix of the line in the unit that names the machine's data folder.
_DATA: Final = "AssertPathExists="
#: This directory exists if systemd runs the machine (sd_booted(3)).
_BOOTED: Final = Path("/run/systemd/system")
_TIMEOUT_S: Final = 60.0
#: How long to wait until the machine serves. Without a majority of replicas, the machine does not serve.
_SERVES_S: Final = 60.0
_POLL_S: Final = 0.5
_ASK_S: Final = 2.0
_LEFTOVERS_MODULE: Final = "controlplane.qd.machine.leftovers"
#: The name of that module in the units that 0.9.0 and earlier releases wrote.
_OLD_LEFTOVERS_MODULE: Final = "controlplane.machine.leftovers"
#: The program runs in the background, because systemd waits for this command before it restarts the service. It is not
#: needed if the machine's command ended normally and has stopped all processes itself.
_LEFTOVERS: Final = f'[ "$$SERVICE_RESULT $$EXIT_CODE" = "success exited" ] || "$$0" -m {_LEFTOVERS_MODULE} "$$1" &'
_NO_PYTHON: Final = (
    '[ -x "$$0" ] || echo "error: $$0 no longer exists, probably because Python was upgraded. Create the virtual '
    'environment anew, and install Quarterdeck again"'
)
#: The time that stopping takes in addition to the agent's time: the replica's time, and a reserve.
_STOP_S: Final = 30.0
_OUR_FILE: Final = b"# Written by Quarterdeck."


def unit_text(program: Path, folder: Path, *, agent_stop_s: float = 30.0) -> str:
    """Return the text of the systemd unit.

    systemd stops only the main command, which then stops its processes in order. The pods keep running, unless the
    machine shuts down. After a crash of the command, ``leftovers`` stops the processes.

    The unit requires the machine's settings file. Without this check, `qd server` would found a new cluster if the data
    disk is not mounted.

    The delegation lets the agent start a scope for its pods, whose control groups enforce their limits.
    """
    path = os.fspath(folder).replace("%", "%%")
    return f"""[Unit]
Description=Quarterdeck: this machine's part of the cluster
Wants=network-online.target
After=network-online.target containerd.service crio.service
RequiresMountsFor="{_escaped(path)}"
{_DATA}{path}/machine.json

[Service]
EnvironmentFile=-{_UNITS / _VARIABLES}
ExecStart={_word(program)} server --data-dir {_word(folder)}
ExecReload=/bin/kill -USR1 $MAINPID
ExecStopPost=-/bin/sh -c '{_LEFTOVERS}' {_word(Path(sys.executable))} {_word(folder)}
ExecStopPost=-/bin/sh -c '{_NO_PYTHON}' {_word(Path(sys.executable))}
Restart=on-failure
RestartSec=5
RestartPreventExitStatus={EXIT_REMOVED}
KillMode=process
TimeoutStopSec={agent_stop_s + _STOP_S:.0f}
Delegate=yes
DelegateSubgroup=agent
LimitNOFILE=1048576
TasksMax=infinity

[Install]
WantedBy=multi-user.target
"""


def check_unit(folder: Path, *, units: Path = _UNITS, selinux: Path = _SELINUX) -> None:
    """Check that a machine's unit can be installed. Called before the machine is created.

    Raises:
        ConfigError: the existing unit runs another machine, or was not written by this command; or systemd may not run
            this command.
    """
    _check_owner(folder, units)
    if (label := _enforced_type(_program(), selinux)) in _FORBIDDEN_TYPES:
        raise ConfigError(
            f"SELinux does not let systemd run {_program()}, which has the type {label}: install Quarterdeck into a "
            "virtual environment in /opt/quarterdeck, and run its `qd`"
        )


def _enforced_type(program: Path, selinux: Path) -> str:
    """Return the SELinux type of a program, or an empty string if no policy is enforced."""
    try:
        is_enforced = (selinux / "enforce").read_text() == "1"
        return os.getxattr(program, "security.selinux").decode().split(":")[2] if is_enforced else ""
    except OSError:  # the kernel has no SELinux, or the file has no label
        return ""


def _check_owner(folder: Path, units: Path) -> None:
    path = units / NAME
    try:
        lines = path.read_text(errors="replace").splitlines()
    except FileNotFoundError:
        return
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from error
    data = next((line for line in lines if line.startswith(_DATA)), None)
    if data is None:
        raise ConfigError(f"{path} exists, but was not written by this command: remove it, or leave out --install")
    found = Path(data.removeprefix(_DATA).replace("%%", "%")).parent
    if found != folder.resolve():
        raise ConfigError(
            f"{path} already runs the machine in {found}: use --data-dir {found}, or remove that machine (systemctl "
            f"disable --now {NAME}, and remove the file)"
        )


def is_installed(folder: Path, *, units: Path = _UNITS) -> bool:
    """Return whether the machine in this folder has a unit."""
    try:
        _check_owner(folder, units)
    except ConfigError:
        return False
    return (units / NAME).exists()


def is_run_by_systemd(folder: Path) -> bool:
    return _BOOTED.is_dir() and is_installed(folder)


def stop_service() -> None:
    """Stop the service, whose pods keep running. Raises ConfigError."""
    _run(["systemctl", "stop", NAME], timeout_s=None)


def is_the_service() -> bool:
    """Whether systemd has started this process as the machine's service."""
    return "INVOCATION_ID" in os.environ and _said("systemctl", "show", "--value", "--property=MainPID", NAME) == str(
        os.getpid()
    )


def check_mounted(folder: Path, *, units: Path = _UNITS) -> None:
    """Raise ConfigError if a unit expects a machine in this empty folder. Call this before founding a cluster."""
    if is_installed(folder, units=units):
        raise ConfigError(
            f"{units / NAME} runs a machine in {folder}, but that folder has none, so no second cluster was founded. "
            "Is its disk mounted? Mount it, and run `qd server`. If its data is lost, use `qd join --replace`; to "
            "found or restore a cluster here, first remove the unit's file"
        )


def install(folder: Path, say: Callable[[str], None], *, units: Path = _UNITS, booted: Path = _BOOTED) -> bool:
    """Write the unit and start it, if systemd runs on this machine. Wait for the machine, and return whether it
    serves.

    Raises:
        ConfigError: the unit cannot be written, or does not start.
    """
    # Restore the default signal handlers. This function blocks the event loop, whose own handlers would run only after
    # it.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    machine = MachineSettings.load(folder)
    if machine is None:
        raise ConfigError(f"{folder} contains no machine")
    if not (units / NAME).exists() or (units / NAME).read_bytes() != os.fsencode(_text(folder, machine)):
        _write(folder, machine, units / NAME)
        say(f"written: {units / NAME}")
    _save_proxies(units / _VARIABLES, say)
    commands = (["systemctl", "daemon-reload"], ["systemctl", "enable", "--now", NAME])
    if not booted.is_dir():
        say(
            "systemd does not run here. On a machine with systemd, run: "
            + " && ".join(" ".join(command) for command in commands)
        )
        return False
    for command in commands:
        _run(command)
        say(f"done: {' '.join(command)}")
    return _wait(folder, machine, say)


def remove_unit(folder: Path, say: Callable[[str], None], *, units: Path = _UNITS, booted: Path = _BOOTED) -> None:
    """Stop the machine's service, and remove its unit. The unit of another machine or program is left unchanged.

    Raises:
        ConfigError: systemd refuses, or the unit cannot be removed.
    """
    path = units / NAME
    try:
        _check_owner(folder, units)
    except ConfigError:
        return
    if not path.exists():
        return
    if booted.is_dir():
        _run(["systemctl", "disable", NAME])
        _run(["systemctl", "stop", NAME], timeout_s=None)  # the unit has its own limit, which depends on the pods
        _run(["systemctl", "stop", _PODS_SCOPE])
        _said("systemctl", "reset-failed", NAME)
    try:
        (units / "multi-user.target.wants" / NAME).unlink(missing_ok=True)
        (units / _VARIABLES).unlink(missing_ok=True)
        remove_exemption(folder, say, units=units)
        path.unlink()
    except OSError as error:
        raise ConfigError(f"cannot remove {path}: {error.strerror}; run this as root") from error
    if booted.is_dir():
        _run(["systemctl", "daemon-reload"])
    say(f"removed: {path}")


def renew(folder: Path, machine: MachineSettings, say: Callable[[str], None], *, units: Path = _UNITS) -> None:
    """Write the machine's unit again if an earlier release wrote it, or if the machine's settings have changed. The
    unit of another machine or program is left unchanged.

    Raises:
        ConfigError: the unit cannot be written, or systemd does not accept it.
    """
    path = units / NAME
    try:
        _check_owner(folder, units)
        before = path.read_text()
    except ConfigError, FileNotFoundError:
        return
    if before != _text(folder, machine):
        _write(folder, machine, path)
        _run(["systemctl", "daemon-reload"])
        say(f"rewritten: {path}")


def repair_own_unit(folder: Path, say: Callable[[str], None], *, units: Path = _UNITS) -> None:
    """Correct the module's name in a unit of 0.9.0 or earlier, if this process is the unit's service.

    The owner may have restarted the service without `qd upgrade`, which calls :func:`renew`. Nobody has asked for this
    change, so the other lines stay as they are. A failure is only a warning, because the machine can still run.
    """
    if not is_installed(folder, units=units):
        return
    path = units / NAME
    try:
        before = path.read_bytes()
        after = before.replace(_OLD_LEFTOVERS_MODULE.encode(), _LEFTOVERS_MODULE.encode())
        if after != before and is_the_service():
            write_public(path, after)
            _run(["systemctl", "daemon-reload"])
            say(f"rewritten: {path}")
    except (ConfigError, OSError) as error:
        say(f"warning: cannot renew {path} ({error}). If the service is stopped after a crash, its processes stay")


def remove_exemption(folder: Path, say: Callable[[str], None], *, units: Path = _UNITS) -> None:
    """Remove the file with which 0.9.0 kept needrestart from restarting the service, so that updates of libraries reach
    it. A failure is only a warning, because the machine can still run."""
    path = units.parent.parent / "needrestart/conf.d/quarterdeck.conf"
    try:
        if is_installed(folder, units=units) and path.exists() and path.read_bytes().startswith(_OUR_FILE):
            path.unlink()
    except OSError as error:
        say(f"warning: cannot remove {path}, which keeps needrestart from restarting {NAME}: {error.strerror}")


def _text(folder: Path, machine: MachineSettings) -> str:
    return unit_text(_program(), folder.resolve(), agent_stop_s=machine.agent_stop_s + machine.replica_grace_s)


def _write(folder: Path, machine: MachineSettings, path: Path) -> None:
    if not path.parent.is_dir():
        raise ConfigError(f"cannot write {path}: its folder does not exist; this needs systemd")
    try:
        write_public(path, os.fsencode(_text(folder, machine)))
    except ConfigError as error:
        raise ConfigError(f"{error}; this needs root") from error


def _save_proxies(path: Path, say: Callable[[str], None]) -> None:
    """Give the service the proxy variables of this command. The other variables in the file stay."""
    given = {name: value for name, value in os.environ.items() if name.upper() in _PROXIES}
    if not given:
        return
    saved = os.fsdecode(path.read_bytes()).splitlines() if path.exists() else []
    lines = [line for line in saved if line.partition("=")[0].upper() not in map(str.upper, given)]
    lines += [f'{name}="{_escaped(value)}"' for name, value in given.items()]
    if sorted(lines) == sorted(saved):
        return
    write_private(path, os.fsencode("".join(f"{line}\n" for line in lines)))
    say(f"written: {path}, with {', '.join(given)}")


def _run(command: list[str], timeout_s: float | None = _TIMEOUT_S) -> None:
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=timeout_s)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ConfigError(f"{' '.join(command)}: {error}") from error
    if done.returncode != 0:
        raise ConfigError(f"{' '.join(command)}: {done.stderr.strip()}")


def _program() -> Path:
    """Return the path of this command. Outside a virtual environment, Python may be in another folder than the commands
    that pip installs."""
    own = Path(sys.argv[0])
    return own.absolute() if own.name == "qd" else Path(sys.executable).with_name("qd")


def _wait(folder: Path, machine: MachineSettings, say: Callable[[str], None]) -> bool:
    """Wait until the machine serves. Return False at the time limit. Raises ConfigError if the service does not
    start, or only with its old settings."""
    deadline_s = time.monotonic() + _SERVES_S
    parts = [machine.http] * machine.replica + [machine.agent_http] * machine.node
    while not all(map(_is_ready, parts)):
        trial.check_refusal(folder)
        # Between two start attempts, the state is "activating".
        if (state := _said("systemctl", "is-active", NAME)) in ("activating", "failed"):
            start = _said("systemctl", "show", "--value", "--property=InvocationID", NAME)
            words = _said("journalctl", f"_SYSTEMD_INVOCATION_ID={start}", "--output=cat", "--no-pager", "--lines=10")
            again = "; systemd tries again every 5 s" if state == "activating" else ""
            raise ConfigError(
                f"the machine does not start{again}. The last lines of journalctl -u quarterdeck:\n{words}"
            )
        if time.monotonic() > deadline_s:
            say("the machine does not serve yet: see `qd status` and journalctl -u quarterdeck")
            return False
        time.sleep(_POLL_S)
    trial.check_refusal(folder)
    say(f"machine {machine.name} is running at {machine.address} as the service quarterdeck")
    return True


def _is_ready(address: str) -> bool:
    try:
        with closing(HTTPConnection(*split_address(address), timeout=_ASK_S)) as connection:
            connection.request("GET", "/readyz")
            return connection.getresponse().status == 200
    except OSError, HTTPException:
        return False


def speaks_to_journal() -> bool:
    """Whether the output of this program goes to systemd's journal, where other users may read it (systemd.exec(5),
    JOURNAL_STREAM)."""
    found = os.fstat(1)
    return os.environ.get("JOURNAL_STREAM") == f"{found.st_dev}:{found.st_ino}"


def _said(*command: str) -> str:
    """Return the output of a command, or an empty string if the command cannot run."""
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=_ASK_S)
    except OSError, subprocess.TimeoutExpired:
        return ""
    return done.stdout.strip()


def _word(path: Path) -> str:
    """Quote an argument for a command line in a unit (systemd.service(5), command lines)."""
    text = _escaped(os.fspath(path).replace("%", "%%").replace("$", "$$"))
    return f'"{text}"' if text != os.fspath(path) or " " in text else text


def _escaped(text: str) -> str:
    """Escape a text that stands between double quotes."""
    return text.replace("\\", "\\\\").replace('"', '\\"')
