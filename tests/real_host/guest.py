"""A QEMU guest on the switch of the test machines. Its gateway does not exist, so it reaches nothing else."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from controlplane.qd.local_cluster.faults.hosts import Hosts
from tests.real_host.disk import ENVIRONMENT

#: Emulation is slow. Whatever takes this long is stuck.
PATIENCE_S = 1200
#: With fixed addresses, QEMU translates each program only once.
_FASTER = "norandmaps mitigations=off init_on_alloc=0 cryptomgr.notests nowatchdog"
#: The emulator of a machine, and its console.
PC = ("qemu-system-x86_64 -cpu Nehalem", "ttyS0")
#: This is the processor of a Raspberry Pi 5.
ARM64 = ("qemu-system-aarch64 -machine virt -cpu cortex-a76 -global virtio-net-pci.romfile=", "ttyAMA0")
_SSH_OPTIONS = ("BatchMode=yes", "StrictHostKeyChecking=no", "LogLevel=error", "ConnectTimeout=60")


def eventually[T](holds: Callable[[], T], what: str) -> T:
    """Return the first true result."""
    deadline_s = time.monotonic() + PATIENCE_S
    while not (result := holds()):
        assert time.monotonic() < deadline_s, f"not within {PATIENCE_S} s: {what}"
        time.sleep(5)
    return result


class Guest:
    """``folder`` has the files of ``disk.build``. The files ``console`` and ``transcript`` there show what happened."""

    def __init__(self, folder: Path, hosts: Hosts, address: str) -> None:
        self.folder = folder
        self.address = address
        self._switch = hosts.enter_switch()
        self._qemu: subprocess.Popen[bytes] | None = None
        plug = "ip tuntap add guest mode tap && ip link set guest master switch0 up"
        subprocess.run([*self._switch, "sh", "-c", plug], check=True)

    def boot(self, machine: tuple[str, str] = PC, kernel_options: str = "") -> None:
        """Start the guest, and wait for SSH. Its clock counts instructions, so that slow emulation causes no timeouts
        inside. The clock therefore falls behind while the guest is busy."""
        emulator, terminal = machine
        command = [
            *emulator.split(), "-m", "3072", "-nodefaults", "-nographic", "-no-reboot", "-icount", "shift=0",
            "-kernel", "vmlinuz", "-initrd", "initrd.img", "-drive", "file=disk,format=raw,if=virtio",
            "-append", f"quiet console={terminal} panic=-1 {_FASTER} {kernel_options}", "-serial", "stdio",
            "-nic", "tap,ifname=guest,script=no,downscript=no,model=virtio-net-pci", "-device", "virtio-rng-pci",
        ]  # fmt: skip
        with (self.folder / "console").open("ab") as console:
            self._qemu = subprocess.Popen(
                [*self._switch, *command], cwd=self.folder, stdin=subprocess.DEVNULL, stdout=console, stderr=console,
                start_new_session=True,
            )  # fmt: skip
        eventually(self._answers, "the guest boots")

    def _answers(self) -> bool:
        assert self._qemu is not None
        assert self._qemu.poll() is None, f"QEMU has ended; see {self.folder / 'console'}"
        return self.ask("true").returncode == 0

    def cut_power(self) -> None:
        """End the guest at once. It loses all writes that are still in its page cache."""
        if self._qemu is not None:
            self._qemu.kill()
            self._qemu.wait()

    def end_with(self, script: str) -> None:
        """Run a script that reboots or resets the guest, and wait until the guest is off."""
        assert self._qemu is not None
        self.run(f"(sleep 0.3; {script}) </dev/null >/dev/console 2>&1 &")
        self._qemu.wait(PATIENCE_S)

    def ask(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run a script as root, in the activated environment. ``stdout`` includes the errors."""
        options = [f"-o{option}" for option in (*_SSH_OPTIONS, "UserKnownHostsFile=known-hosts")]
        done = subprocess.run(
            ["ssh", "-Fnone", "-ikey", *options, f"root@{self.address}", f". {ENVIRONMENT}/bin/activate; {script}"],
            cwd=self.folder, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
            timeout=PATIENCE_S, check=False,
        )  # fmt: skip
        with (self.folder / "transcript").open("a") as transcript:
            transcript.write(f"{time.strftime('%X')} guest# {script}\n{done.stdout.rstrip()}\n")
        return done

    def run(self, script: str) -> str:
        """Run a script that must succeed, and return its output."""
        done = self.ask(script)
        assert done.returncode == 0, f"{script}: {done.stdout}"
        return done.stdout.strip()
