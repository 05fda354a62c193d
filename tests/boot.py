"""``python -m tests.boot``: tests `qd server --install` under a systemd of its own (root, curl, iproute2, procps).

That systemd is the first process in its own namespaces. Its files are in memory, except for programs, which it can only
read. Its network has no connection to others. The test therefore changes nothing on this machine. It prints a line for
each act, and exits with 0 if all acts succeeded. Run it by hand and not in CI, because a container may lack the
permission for the mounts.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

import click

from tests.e2e.support import QD, REPOSITORY, WEB, wait_until

_PATIENCE_S: Final = 60.0
_HELD: Final = "QD_BOOT_HELD"
UNIT: Final = "/etc/systemd/system/quarterdeck.service"

#: Prepares the files that the machine keeps from one boot to the next. $1: its root directory; further arguments:
#: folders with programs.
_FILES: Final = r"""
mount -t tmpfs -o mode=755 boot "$1"; cd "$1"; shift
mkdir -p usr etc/systemd/system var/lib var/log/journal run tmp proc sys dev root mnt
for name in bin sbin lib lib64; do [ ! -L /$name ] || cp -d /$name .; done
for folder in /usr "$@"; do
  mkdir -p ".$folder"; mount --bind "$folder" ".$folder"; mount -o remount,bind,ro ".$folder"
done
for name in passwd group nsswitch.conf ld.so.cache ld.so.conf ld.so.conf.d alternatives localtime os-release; do
  [ ! -e /etc/$name ] || cp -a /etc/$name etc/
done
chmod 1777 tmp; mkdir etc/tmpfiles.d; ln -s /dev/null etc/tmpfiles.d/tmp.conf  # the programs may be in /tmp
echo machine-1 >etc/hostname; echo 127.0.0.1 localhost >etc/hosts; : >etc/machine-id
for unit in systemd-udevd.service systemd-udev-trigger.service systemd-udevd-kernel.socket \
  systemd-udevd-control.socket systemd-modules-load.service systemd-sysctl.service systemd-binfmt.service \
  proc-sys-fs-binfmt_misc.automount sys-kernel-debug.mount sys-kernel-tracing.mount sys-kernel-config.mount \
  sys-fs-fuse-connections.mount dev-hugepages.mount dev-mqueue.mount getty.target systemd-logind.service dbus.service \
  dbus.socket systemd-random-seed.service kmod-static-nodes.service systemd-repart.service systemd-firstboot.service \
  systemd-journald-audit.socket systemd-remount-fs.service tmp.mount systemd-update-utmp.service \
  systemd-sysusers.service systemd-tmpfiles-setup-dev.service \
  systemd-timesyncd.service systemd-resolved.service systemd-networkd.service
do ln -s /dev/null etc/systemd/system/$unit; done
cat >etc/systemd/system/cable.service <<END
[Unit]
DefaultDependencies=no
After=sysinit.target
Before=network-online.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -ec 'sleep 2; ip link add eth0 type veth peer name wire; ip link set wire up; ip link set eth0 up; \
  ip address add 10.0.0.1/24 dev eth0'
END
mkdir etc/systemd/system/network-online.target.wants
ln -s ../cable.service etc/systemd/system/network-online.target.wants/
"""

#: The first process, which becomes systemd. $1: the machine's root directory.
_BOOT: Final = r"""
[ $$ = 1 ]
mount --make-rprivate /; mount --rbind "$1" "$1"; cd "$1"
mount -t proc proc proc
mount --bind proc/sys proc/sys; mount -o remount,bind,ro proc/sys
mount --bind proc/sys/net proc/sys/net; mount -o remount,bind,rw proc/sys/net
cat /proc/sys/kernel/random/uuid >etc/boot-id; mount --bind etc/boot-id proc/sys/kernel/random/boot_id
mount -t sysfs -o ro sysfs sys; mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 dev dev; mkdir dev/pts dev/shm
for name in null zero full random urandom tty; do touch dev/$name; mount --bind /dev/$name dev/$name; done
mount -t devpts -o newinstance,ptmxmode=0666 devpts dev/pts; ln -s pts/ptmx dev/ptmx; ln -s /proc/self/fd dev/fd
for name in dev/shm run; do mount -t tmpfs tmpfs $name; done
hostname machine-1; ip link set lo up
pivot_root . mnt; cd /; umount -l /mnt
exec env -i container=other PATH=/usr/sbin:/usr/bin setpriv --bounding-set -sys_time,-sys_module,-syslog \
  /lib/systemd/systemd --system --unit=multi-user.target --show-status=no </dev/null >/dev/null 2>&1
"""


class Computer:
    """A computer that can be switched on and off. Its disk content lasts as long as this program runs."""

    def __init__(self, folder: Path) -> None:
        self._root = folder / "root"
        groups = folder / "groups"
        for path in (self._root, groups):
            path.mkdir()
        subprocess.run(["mount", "-t", "cgroup2", "cgroup2", groups], check=True)
        self._group = groups / f"quarterdeck-boot-{os.getpid()}"
        self._group.mkdir()
        programs = {str(Path(path).resolve()) for path in (REPOSITORY, sys.prefix, sys.base_prefix)}
        wanted = sorted(path for path in programs if not path.startswith("/usr/"))
        subprocess.run(["bash", "-ec", _FILES, "files", self._root, *wanted], check=True)
        self._outer: subprocess.Popen[bytes] | None = None

    def switch_on(self) -> None:
        """Boot the computer, and return when systemd has started."""
        own = ["--cgroup", "--pid", "--fork", "--kill-child", "--mount", "--uts", "--ipc", "--net"]
        enter = 'echo $$ >"$1/cgroup.procs"; shift; exec "$@"'
        self._outer = subprocess.Popen(
            ["bash", "-ec", enter, "enter", self._group, "unshare", *own, "bash", "-ec", _BOOT, "boot", self._root]
        )
        wait_until(lambda: self.run("systemctl", "is-system-running")[0] in ("running", "starting"), _PATIENCE_S)

    def is_on(self) -> bool:
        """Whether the computer's first process exists."""
        return self._outer is not None and self._outer.poll() is None

    def cut_power(self) -> None:
        """Kill every process at once."""
        if self._outer is not None:
            self._outer.kill()
            self._outer.wait()

    def run(self, *command: str) -> list[str]:
        """Run a command on the computer, and return the lines of its output."""
        assert self._outer is not None
        children = Path(f"/proc/{self._outer.pid}/task/{self._outer.pid}/children").read_text().split()
        if not children or Path(f"/proc/{children[0]}/comm").read_text() != "systemd\n":
            return [""]
        enter = ["nsenter", "-t", children[0], "-m", "-u", "-i", "-n", "-p", "-C", "-r", "-w", "env", "-i"]
        path = f"PATH={QD.parent}:/usr/sbin:/usr/bin:/sbin:/bin"
        done = subprocess.run([*enter, path, "LANG=C.UTF-8", *command], capture_output=True, text=True, check=False)
        return done.stdout.splitlines() or [done.stderr]

    def remove(self) -> None:
        """Remove the computer completely."""
        self.cut_power()
        groups = [Path(path) for path, _, _ in os.walk(self._group, topdown=False)]
        wait_until(lambda: not any((group / "cgroup.procs").read_text() for group in groups), _PATIENCE_S)
        for group in groups:
            group.rmdir()


def main() -> int:
    if _HELD not in os.environ:  # the program restarts itself in a private mount namespace
        os.environ[_HELD] = "yes"
        held = ["unshare", "--mount", "--propagation", "private", sys.executable, "-m", "tests.boot"]
        os.execvp(held[0], held)
    folder = Path(tempfile.mkdtemp(prefix="qd-boot-"))
    subprocess.run(["mount", "-t", "tmpfs", "boot", folder], check=True)
    try:
        computer = Computer(folder)
        try:
            play(computer)
        finally:
            computer.remove()
    finally:
        # Programs of this machine are mounted below this folder, so nothing in it may ever be deleted.
        subprocess.run(["umount", "--recursive", "--lazy", folder], check=True)
        folder.rmdir()
    return 0


def play(computer: Computer) -> None:
    """Play all acts. Raises AssertionError if one fails."""
    began_s = time.monotonic()

    def tell(act: str) -> None:
        click.echo(f"{time.monotonic() - began_s:5.1f} s  {act}")

    def pods() -> list[str]:
        """The processes of the pods."""
        return [line for line in computer.run("ps", "-eo", "pid=,args=") if "-ISc import asyncio" in line]

    def ours() -> list[str]:
        """The processes of the replica and the agent."""
        marks = "-m controlplane --name", "-m node --name"
        return [line for line in computer.run("ps", "-eo", "args=") if any(mark in line for mark in marks)]

    def kill(name: str) -> None:
        record = "\n".join(computer.run("cat", f"/var/lib/quarterdeck/run/{name}.json"))
        found = re.search(r'"pid": (\d+)', record)
        assert found, record
        computer.run("kill", "-9", found[1])

    def is_serving() -> bool:
        """Whether the agent has a session. The status of the pods may be older than the agent."""
        return computer.run("curl", "-s", "http://10.0.0.1:7414/readyz") == ["ok"] and six_are_ready()

    def six_are_ready() -> bool:
        return computer.run("qd", "status")[-1] == "pods: 6 Running; 6 ready"

    computer.switch_on()
    tell("systemd runs")
    computer.run("systemctl", "start", "network-online.target")
    computer.run("qd", "server", "--install")
    assert computer.run("systemctl", "is-active", "quarterdeck") == ["active"]
    computer.run("qd", "apply", "-f", str(WEB))
    wait_until(six_are_ready, _PATIENCE_S)
    tell("installed; pods are ready")
    before = pods()
    assert len(before) >= 6, before
    for name in ("replica", "replica", "agent", "command"):
        kill(name)
        time.sleep(3)  # the second replica must end soon after its start
    wait_until(lambda: computer.run("systemctl", "is-active", "quarterdeck") == ["active"], _PATIENCE_S)
    wait_until(six_are_ready, _PATIENCE_S)
    assert pods() == before
    tell("the replica twice, the agent and the command were killed; pods ran on")
    for verb in ("reload", "restart"):
        computer.run("systemctl", verb, "quarterdeck")
        time.sleep(3)
        wait_until(is_serving, _PATIENCE_S)
        assert pods() == before
        tell(f"systemctl {verb}; pods ran on")
    computer.run("qd", "server", "--replica-arg=--encryption-provider-config=/missing")
    assert is_serving()
    assert computer.run("grep", "-c", "missing", "/var/lib/quarterdeck/machine.json") == ["0"]
    assert pods() == before
    tell("the replica refused a setting; the machine serves with the old ones")
    computer.run("systemctl", "reboot")
    wait_until(lambda: not computer.is_on(), _PATIENCE_S)
    computer.switch_on()
    assert computer.run("grep", "-c", "is stopping its pods", "/var/lib/quarterdeck/log/agent.log") == ["1"]
    wait_until(six_are_ready, _PATIENCE_S)
    tell("rebooted; pods are ready")
    computer.cut_power()
    computer.switch_on()
    wait_until(six_are_ready, _PATIENCE_S)
    tell("the power was cut; pods are ready")
    wait_until(lambda: is_serving() and len(pods()) == len(before), _PATIENCE_S)
    before = pods()
    computer.run("systemctl", "stop", "quarterdeck")
    assert (pods(), ours()) == (before, [])
    tell("stopped; only the pods are left")
    computer.run("sed", "-i", "/^ExecStopPost=/d", UNIT)  # an earlier release wrote the unit without this line
    computer.run("systemctl", "daemon-reload")
    computer.run("systemctl", "start", "quarterdeck")
    wait_until(is_serving, _PATIENCE_S)
    computer.run("qd", "upgrade")
    assert computer.run("grep", "-c", "^ExecStopPost=", UNIT) == ["2"]
    tell("upgraded; the unit is that of this release")
    kill("command")
    computer.run("systemctl", "stop", "quarterdeck")
    wait_until(lambda: not ours(), _PATIENCE_S)
    assert pods() == before
    tell("the command was killed and the service stopped; only the pods are left")
    computer.run("qd", "uninstall", "--yes")
    assert not pods()
    tell("uninstalled; no pod is left")


if __name__ == "__main__":
    sys.exit(main())
