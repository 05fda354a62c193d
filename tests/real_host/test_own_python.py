"""An installation with conda-forge's Python works on a machine whose other Pythons are broken."""

from __future__ import annotations

import re
import shlex
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from chaos.cluster.machines import PATIENCE_S, Machines, machines_on
from controlplane.qd.local_cluster.containerd_image import IMAGE, find_busybox, write_archive
from controlplane.qd.local_cluster.faults.hosts import OUTSIDE
from tests.conftest import not_run
from tests.e2e.support import REPOSITORY, wait_until
from tests.real_host.disk import build_wheel
from tools.debian import add_files, run_step

pytestmark = [
    pytest.mark.long,
    pytest.mark.hosts,
    pytest.mark.timeout(1200),
    pytest.mark.needs("kubectl", "kubernetes-client"),
    pytest.mark.needs("micromamba", "micromamba, from conda-forge"),
    pytest.mark.needs("restic", "restic"),
]

_MACHINE = "m1"
#: systemd gives a service this PATH, which does not contain the installation.
_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"
_APPLICATION = f"""
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: data}}
spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Gi}}}}}}
---
apiVersion: v1
kind: Pod
metadata: {{name: web, labels: {{app: web}}}}
spec:
  terminationGracePeriodSeconds: 1
  securityContext: {{seccompProfile: {{type: RuntimeDefault}}}}
  containers:
  - name: web
    image: {IMAGE}
    command: [sh, -c, echo started >>/data/starts; exec httpd -f -p 8000 -h /data]
    volumeMounts: [{{name: data, mountPath: /data}}]
  volumes: [{{name: data, persistentVolumeClaim: {{claimName: data}}}}]
"""


def _install(folder: Path) -> Path:
    """Follow the manual, with a folder in place of /opt. Return the virtual environment."""
    page = (REPOSITORY / "docs/operating/install.md").read_text()
    (commands,) = re.findall(r"```\n(micromamba .*?)```", page, re.DOTALL)
    run_step("bash", "-ec", f"{commands.replace('/opt/', f'{folder}/')}pip install {build_wheel(folder)}")
    return folder / "quarterdeck"


def _without_other_pythons(calls: Path) -> list[str]:
    """Return a prefix for commands. In their mount namespace, the other Pythons only record their calls, and fail."""
    add_files(calls.parent, {"broken": f'#!/bin/sh\necho "$0 $*" >>{calls}; exit 1\n'}, {})
    found = [Path(sys.executable), *(one for folder in _PATH.split(":") for one in Path(folder).glob("python*"))]
    programs = {one.resolve() for one in found if one.exists()}
    mounts = [f"mount --bind {calls.parent}/broken {one}" for one in programs]
    mounts += [f"mount -t tmpfs none {one}" for one in Path("/usr/lib").glob("python3*")]
    return ["unshare", "--mount", "sh", "-ec", "; ".join([*mounts, f'exec env -i PATH={_PATH} "$@"']), "sh"]


def _running_pythons(machines: Machines) -> set[Path]:
    found = set()
    for pid in machines.pids(_MACHINE):
        with suppress(psutil.NoSuchProcess):
            found.add(Path(psutil.Process(int(pid)).exe()))
    return {one for one in found if one.name.startswith("python")}


def _kubectl(machines: Machines, *words: str) -> str:
    return machines.run(OUTSIDE, "kubectl", f"--kubeconfig={_MACHINE}/kubeconfig", *words)


def _check_application(machines: Machines) -> None:
    """Check that the Ingress, DNS and the Service work, and that the pod has a filter and has started only once."""
    fetch = ("curl", "-sm10", "--noproxy", "*", f"http://{machines.hosts.address(_MACHINE)}/starts")
    wait_until(lambda: machines.ask(OUTSIDE, *fetch).stdout == "started\n", PATIENCE_S)
    script = "wget -qO- http://web.default/starts; grep Seccomp: /proc/1/status"
    assert _kubectl(machines, "exec", "web", "--", "sh", "-c", script).split() == ["started", "Seccomp:", "2"]


def test_a_machine_uses_no_other_python_from_installation_to_removal(tmp_path_factory: pytest.TempPathFactory) -> None:
    if (busybox := find_busybox()) is None:
        not_run("no static busybox (package busybox-static)")
    folder, opt, images, backups = map(tmp_path_factory.mktemp, ("machines", "opt", "images", "backups"))
    environment, calls, data = _install(opt), folder / "calls", folder / _MACHINE
    write_archive(images / "busybox.tar", busybox)
    (folder / "app.yaml").write_text(_APPLICATION)
    prefix = _without_other_pythons(calls)
    with machines_on(folder, [_MACHINE], network=477) as machines:

        def qd(*words: str) -> str:
            return machines.run(_MACHINE, *prefix, f"{environment}/bin/qd", f"--folder={data}", *words)

        unit = machines.add_units(_MACHINE) / "quarterdeck.service"
        assert machines.ask(_MACHINE, *prefix, "python3", "-V").returncode != 0
        calls.write_text("")

        qd("server", "--install", f"--name={_MACHINE}", f"--data-dir={data}", f"--node-arg=--images={images}")
        (start,) = re.findall("ExecStart=(.*)", unit.read_text())
        machines.start(_MACHINE, [*prefix, *shlex.split(start)])
        machines.wait_said(_MACHINE, "runs: ")
        qd("apply", "-f", "app.yaml")
        _kubectl(machines, "create", "service", "clusterip", "web", "--tcp=80:8000")
        _kubectl(machines, "create", "ingress", "web", "--rule=/*=web:80")
        _check_application(machines)

        qd("backup", "enable", str(backups))
        assert "default/data: " in qd("backup", "now")
        assert qd("backup", "trial").count(": passed") == 2

        (package,) = {one.resolve() for one in environment.glob("lib/*/site-packages/node")}
        (package / "of_the_next_release.py").touch()
        assert "every machine is upgraded" in qd("upgrade")
        _check_application(machines)
        assert {one.parent for one in _running_pythons(machines)} == set(opt.glob("python*/bin"))
        assert set(re.findall(r"(\S+)/bin/(?:python|qd)", unit.read_text().replace("=", " "))) == {str(environment)}

        assert machines.stop(_MACHINE) == 0
        assert "Traceback" not in "".join(log.read_text() for log in data.glob("log/*.log"))
        qd("uninstall", "--delete-volumes", "--yes")
        assert not unit.exists()
    assert calls.read_text() == ""
