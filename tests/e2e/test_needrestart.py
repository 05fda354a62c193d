"""Debian's needrestart, as unattended upgrades run it, beside a service whose program was replaced.

The package is only unpacked, because its installation hooks into apt. It runs in a PID namespace, with a ``systemctl``
that only records its arguments.
"""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from controlplane.machine.unit import install, remove_unit
from tests.unit.local.support import script
from tests.unit.machine.settings_support import a_machine

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.needs("apt-get", "apt")]

_PACKAGES = (
    "needrestart", "libintl-perl", "libmodule-find-perl", "libmodule-scandeps-perl", "libproc-processtable-perl",
    "libsort-naturally-perl", "libterm-readkey-perl",
)  # fmt: skip
_UPGRADE = """
mount -t tmpfs none /run && mkdir -p /run/systemd/system && cp /bin/sleep program || exit
./program 60 &
until [ "$(readlink /proc/$!/exe)" = "$PWD/program" ]; do sleep 0.05; done
rm program
perl usr/sbin/needrestart -c etc/needrestart/needrestart.conf -u NeedRestart::UI::stdio -l -r a
"""


def restarted(root: Path, status: str) -> list[str]:
    """Return the services that needrestart restarts. ``status`` is systemd's first line about the outdated process."""
    (log := root / "restarted").write_text("")
    script(root / "systemctl", f'case "$*" in *status*) echo "{status}";; restart*) shift; echo "$@" >>{log};; esac')
    libraries = ":".join(map(str, [root / "usr/share/perl5", *root.glob("usr/lib/*/perl5/*")]))
    subprocess.run(
        ["unshare", "--map-root-user", "--mount", "--pid", "--fork", "--mount-proc", "sh", "-c", _UPGRADE], cwd=root,
        env={"PATH": f"{root}:{os.environ['PATH']}", "PERL5LIB": libraries}, stdin=subprocess.DEVNULL, check=True,
    )  # fmt: skip
    return log.read_text().split()


def test_needrestart_restarts_other_services_but_not_ours(tmp_path: Path) -> None:
    subprocess.run(["apt-get", "download", *_PACKAGES], cwd=tmp_path, check=True)
    for package in tmp_path.glob("*.deb"):
        subprocess.run(["dpkg", "--extract", package, tmp_path], check=True)
    settings, units = tmp_path / "etc/needrestart/needrestart.conf", tmp_path / "etc/systemd/system"
    folders = "".join(f"$nrconf{{{name}_d}} = '/etc/needrestart/{name}.d';" for name in ("hook", "notify", "restart"))
    settings.write_text((folders + settings.read_text()).replace("/etc/needrestart", str(settings.parent)))
    units.mkdir(parents=True)
    install(folder := a_machine(tmp_path / "m"), print, units=units, booted=tmp_path / "no-systemd")
    assert restarted(tmp_path, "* other.service - Other") == ["other.service"]
    assert restarted(tmp_path, "* quarterdeck.service - Quarterdeck") == []
    assert restarted(tmp_path, "* quarterdeck-pods.scope - Pods of quarterdeck.service") == []
    remove_unit(folder, print, units=units, booted=tmp_path / "no-systemd")
    assert restarted(tmp_path, "* quarterdeck.service - Quarterdeck") == ["quarterdeck.service"]
