"""Starts a cluster of one node in each of the ways that are compared, and runs pods there."""

from __future__ import annotations

import io
import json
import os
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from controlplane.qd.local_cluster.containerd import missing
from controlplane.qd.local_cluster.containerd_image import find_busybox, write_images
from tests.conftest import find_program, not_run
from tests.e2e.support import QD, Qd, wait_until
from tests.plain_user import as_plain_user
from tests.unit.node.images.support import directory, link, tar

#: containerd, and the default runtime as root, as a user with subordinate IDs, and as a user without them.
SETUPS: Final = ("cri", "root", "subordinate", "single")
PLAIN: Final = "localhost/observer:plain"
#: An image with a user, a working directory, a volume and a stop signal.
CONFIGURED: Final = "localhost/observer:configured"
_PORT_BASE: Final = 28_600
_PATIENCE_S: Final = 120.0
_CONFIGS: Final = {
    PLAIN: {"Env": ["PATH=/bin"]},
    CONFIGURED: {
        "Env": ["PATH=/bin", "FROM=image", "REPLACED=image"],
        "User": "worker",
        "WorkingDir": "/made/at/start",
        "Volumes": {"/data": {}},
        "StopSignal": "SIGRTMIN+3",
    },
}


def _write_images(archive: Path, busybox: Path) -> None:
    programs = subprocess.run([busybox, "--list"], capture_output=True, text=True, check=True).stdout.split()
    layer = tar({
        **{name: directory() for name in ("bin", "etc", "data", "run", "tmp", "var")},
        **{f"bin/{name}": link("busybox") for name in programs},
        "bin/busybox": busybox.read_bytes(),
        "data/of-image": b"kept\n",
        "etc/passwd": b"root:x:0:0::/admin:/bin/sh\nworker:x:1234:2345::/worker:/bin/sh\n",
        "etc/group": b"root:x:0:\ntty:x:5:\nwork:x:2345:\nmore:x:3456:worker\n",
        "var/run": link("/run"),
    })  # fmt: skip
    write_images(archive, io.BytesIO(layer), _CONFIGS)


def container(script: str, name: str = "main", **fields: Any) -> dict[str, Any]:
    return {"name": name, "image": PLAIN, "imagePullPolicy": "Never", "command": ["sh", "-c", script], **fields}


def pod(name: str, *containers: Mapping[str, Any], **spec: Any) -> dict[str, Any]:
    spec = {"restartPolicy": "Never", "terminationGracePeriodSeconds": 0, "containers": containers, **spec}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}


class ObservedCluster:
    """A running cluster. ``setup`` is one of ``SETUPS``."""

    def __init__(self, folder: Path, setup: str) -> None:
        self.setup = setup
        self.qd = Qd(folder)
        self.kubectl = ["kubectl", f"--kubeconfig={self.qd.root / 'kubeconfig'}", f"--cache-dir={folder / 'cache'}"]

    def run(self, *words: str, typed: str = "") -> subprocess.CompletedProcess[str]:
        command = [*self.kubectl, *words]
        return subprocess.run(command, input=typed, capture_output=True, text=True, timeout=_PATIENCE_S, check=False)

    def ok(self, *words: str, typed: str = "") -> str:
        done = self.run(*words, typed=typed)
        assert done.returncode == 0, f"kubectl {' '.join(words)}: {done.stdout}{done.stderr}"
        return done.stdout

    def create(self, *pods: Mapping[str, Any]) -> None:
        listed = json.dumps({"apiVersion": "v1", "kind": "List", "items": pods})
        self.ok("create", "--validate=false", "-f", "-", typed=listed)

    def get(self, name: str) -> Any:
        return json.loads(self.ok("get", "--raw", f"/api/v1/namespaces/default/pods/{name}"))

    def status(self, name: str, state: str, *, key: str = "state") -> Any:
        """Wait until the first container of a pod has a state, such as ``terminated``. Return its details."""
        found: list[Any] = [None]

        def reached() -> bool:
            found[0] = self.get(name)["status"].get("containerStatuses", [{}])[0]
            return state in found[0].get(key, {})

        try:
            wait_until(reached, _PATIENCE_S)
        except AssertionError:
            raise AssertionError(f"pod {name} is not {state}: {found[0]}\n{self.run('get', 'events').stdout}") from None
        return found[0][key][state]

    def log(self, name: str, until: str, of: str = "main") -> str:
        """Return the log of a container, once it contains a text."""
        found = [""]

        def logged() -> bool:
            found[0] = self.run("get", "--raw", f"/api/v1/namespaces/default/pods/{name}/log?container={of}").stdout
            return until in found[0]

        try:
            wait_until(logged, _PATIENCE_S)
        except AssertionError:
            raise AssertionError(f"no {until!r} in the log: {found[0]}\n{self.get(name)['status']}") from None
        return found[0]

    def local(self, *argv: str) -> None:
        """Run ``qd local`` as the cluster's user, with the strict umask of a hardened machine."""
        user = as_plain_user(self.qd.folder, self.setup) if self.setup in ("subordinate", "single") else []
        command = [*user, "sh", "-c", 'umask 077; exec "$@"', "-", str(QD), "local", *argv]
        done = subprocess.run(
            command, cwd=self.qd.folder, env=self.qd.environment, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr


@contextmanager
def started(folder: Path, setup: str) -> Iterator[ObservedCluster]:
    """Run a cluster that has the two images."""
    busybox = find_busybox()
    if busybox is None or os.geteuid() != 0:
        not_run("needs root, to act as other users, and a static busybox (package busybox-static)")
    if setup == "cri" and (why := missing()) is not None:
        not_run(why)
    assert busybox is not None
    cluster, archive = ObservedCluster(folder, setup), folder / "observer.tar"
    _write_images(archive, busybox)
    shape = ["--replicas", "1", "--nodes", "1", "--port-base", str(_PORT_BASE), "--timeout", "120"]
    try:
        cluster.local("up", *shape, *(["--runtime", "cri"] if setup == "cri" else []))
        if setup == "cri":
            socket = cluster.qd.root / "containerd/cri.sock"
            ctr = [str(find_program("ctr")), f"--address={socket}", "--namespace=k8s.io"]
            subprocess.run([*ctr, "images", "import", archive], capture_output=True, check=True)
        else:
            (cluster.qd.root / "images").mkdir(exist_ok=True)
            archive.rename(cluster.qd.root / "images" / archive.name)
        account = "/api/v1/namespaces/default/serviceaccounts/default"  # pods are refused until it exists
        wait_until(lambda: cluster.run("get", "--raw", account).returncode == 0, _PATIENCE_S)
        yield cluster
        cluster.local("down", "--destroy", "--yes")
        wait_until(lambda: cluster.qd.processes() == [], _PATIENCE_S)
    finally:
        cluster.qd.clean_up()
